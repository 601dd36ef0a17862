"use strict";
// Draws the overview of all nodes (the map). Each node is a card with a cell for each GPU or, if there are many nodes,
// a small tile with a dot for each GPU. The whole map is a single tab stop, and the arrow keys move between its nodes.

// Maximum numbers of nodes to draw. Cards are costly, because each node with GPUs that is drawn as a card is queried
// for its GPU load and processes.
const MAX_CARDS = 120,
  MAX_TILES = 5000;
const NO_GPUS = "Without GPUs";
let tabStopNodeId = "";

const nodeClasses = (n) =>
  joinNonEmpty(
    [n.state !== "alive" && n.state, isAliveOrSuspect(n) ? !acceptsWork(n) && "closed" : "gone", placementClass(n)],
    ".",
  );
const nodeButtonAttributes = (n) => ({
  type: "button",
  "data-node": n.node_id,
  tabindex: n.node_id === tabStopNodeId ? 0 : -1,
});

// Describes the cell for one GPU on a node's card: the GPU's state, users, free memory and a tooltip with details.
function gpuCell(n, gpu) {
  const activity = cluster.activity.get(`${n.node_id} ${gpu.index}`) ?? {};
  const claims = gpu.claimed_share ? (activity.claims ?? []) : [];
  const processes = activity.processes ?? [];
  const users = unique(gpu.state === "busy" ? processes.map((process) => process.user) : claims.map(userOf));
  const free = gpu.memory_mb ? formatSize(gpu.free_mb) : "";
  const idle = claims.length > 0 && formatIdleTime(activity),
    ends = claims.map((claim) => claim.ends_s);
  const workerOf = (claim) => workersOf(n).find((worker) => worker.claim_id === claim.claim_id);
  const names = unique(claims.map((c) => workerOf(c)?.name || c.note || (c.job && `job ${c.job}`))).join(", ");
  const detailByState = {
    free,
    shared: free && `${free} left`,
    busy: joinNonEmpty([unique(processes.map((process) => process.name)).join(", "), "no claim"], ": "),
    faulty: gpu.fault,
    claimed: names,
    kept: activity.kept_for && `for ${userOf(activity.kept_for)}`,
  };
  const title = joinNonEmpty(
    [
      `GPU ${gpu.index}, ${gpu.model ?? "unknown model"}: ${formatGpuState(gpu)}`,
      gpu.memory_mb &&
        `${formatSize(gpu.claimed_mb)} claimed, ${formatSize(gpu.foreign_mb)} used without a claim, ${free} free`,
      formatGpuReservation(activity),
      idle,
      ...claims.map(formatClaim),
      ...processes.map(formatProcess),
    ],
    "\n",
  );
  return h(
    `div.gpu.${gpu.state}`,
    { title },
    leftAndRight(h("span", gpu.index), h("span", activity.utilisation != null && `${activity.utilisation}%`)),
    h("strong", users.join(", ") || { busy: "in use" }[gpu.state] || gpu.state),
    gpu.state === "shared" && names && h("span.what", names),
    h("span.what", detailByState[gpu.state] || "\u00a0"),
    unique(claims.map(workerOf)).some(isAvoidedByProxy) && h("span.what.warn", "avoided"),
    // An idle GPU is reported once below, and not for each of its shares.
    ...claims
      .filter((claim) => (idle ? formatOveruse(claim) : formatClaimWarnings(claim)))
      .map((claim) => h("span.what.warn", `${userOf(claim)}: ${formatClaimWarnings(claim)}`)),
    idle
      ? h("span.what.warn", idle)
      : ends.length > 0 &&
          !ends.some((end) => end == null) &&
          h("span.what", `${formatDuration(Math.max(...ends))} left`),
    stackedBar(gpuSegments(gpu)),
  );
}

function nodeCard(n) {
  const { gpus } = capacityOf(n);
  const warnings = unique(
    workersOf(n).map((worker) => workerWarnings(worker) && `${worker.name}: ${workerWarnings(worker)}`),
  );
  return h(
    `article.card.${nodeClasses(n)}`,
    { key: n.node_id, "data-node": n.node_id },
    h(
      "div.title",
      h("button.name", nodeButtonAttributes(n), nameOf(n)),
      h("span.soft.cut", formatGpuModels(n) || joinNonEmpty([usersOf(n).join(", "), labelsOf(n).arch])),
    ),
    h(`p.flag.${n.state === "alive" ? "warn" : n.state}`, formatNodeProblems(n)),
    isAliveOrSuspect(n) && [
      h("p.flag.warn", joinNonEmpty(warnings)),
      gpus.length > 0 &&
        h(
          "div.gpus",
          gpus.map((gpu) => gpuCell(n, gpu)),
        ),
      resourceBars(n),
    ],
  );
}

// Tiles are cached and rebuilt only when their node changes, because there can be thousands of them.
const tileCache = new WeakMap();

function cachedTile(n) {
  const capacity = capacityOf(n),
    appearance = joinNonEmpty([formatNodeProblems(n), nodeClasses(n), n.node_id === tabStopNodeId]);
  if (tileCache.get(n)?.capacity !== capacity || tileCache.get(n).appearance !== appearance)
    tileCache.set(n, { capacity, appearance, drawn: nodeTile(n) });
  return tileCache.get(n).drawn;
}

// Describes a node's tile: a dot for each GPU or, without GPUs, bars for CPUs and memory.
function nodeTile(n) {
  const { gpus, pools } = capacityOf(n),
    free = gpus.filter((gpu) => gpu.state === "free").length;
  const title = joinNonEmpty([
    nameOf(n),
    formatNodeProblems(n),
    isAliveOrSuspect(n) &&
      (gpus.length
        ? `${free} of ${formatCount(gpus.length, "GPU")} free`
        : pools.cpus && `${formatNumber(pools.cpus.available)} of ${formatCount(pools.cpus.total, "CPU")} unclaimed`),
    usersOf(n).join(", "),
  ]);
  return h(
    `button.tile.${nodeClasses(n)}`,
    { key: n.node_id, ...nodeButtonAttributes(n), title, "aria-label": title },
    isAliveOrSuspect(n) &&
      (gpus.length
        ? gpus.map((gpu) => h(`span.${gpu.state}`))
        : [pools.cpus && stackedBar(cpuSegments(n)), pools.memory_mb && stackedBar(resourceSegments(pools.memory_mb))]),
  );
}

// Draws the nodes as cards or tiles, and returns how many were drawn. Tiles are grouped by GPU model, and cards only by
// whether the node has GPUs.
function drawMap(nodes, view) {
  const isCards = view === "cards";
  const modelsOf = (n) => unique(capacityOf(n).gpus.map(gpuModelName)).sort().join(" + ");
  const groupOf = (n) => {
    if (!capacityOf(n).gpus.length) return NO_GPUS;
    return isCards ? "With GPUs" : modelsOf(n);
  };
  const order = (a, b) => compareNames(nameOf(a), nameOf(b));
  const groups = [...groupBy([...nodes].sort(order), groupOf)].sort(
    ([a], [b]) => (a === NO_GPUS) - (b === NO_GPUS) || compareNames(a, b),
  );
  if (isCards)
    for (const [, group] of groups) group.sort((a, b) => capacityOf(b).gpus.length - capacityOf(a).gpus.length);
  const shown = groups.flatMap(([, group]) => group).slice(0, isCards ? MAX_CARDS : MAX_TILES),
    nodesByGroup = new Map(groups);
  if (!shown.some((n) => n.node_id === tabStopNodeId)) tabStopNodeId = shown[0]?.node_id;
  cluster.detailedNodeIds = isCards ? shown.map((n) => n.node_id) : [];
  renderChildren(
    $("map"),
    [...groupBy(shown, groupOf)].map(([title, group]) =>
      h(
        "section",
        { key: title },
        h("h2", title, h("small", formatGroupSummary(nodesByGroup.get(title)))),
        h(`div.${view}`, group.map(isCards ? nodeCard : cachedTile)),
      ),
    ),
  );
  return shown.length;
}

function formatGroupSummary(nodes) {
  const gpus = sumSegments(nodes.filter(isAliveOrSuspect), (n) => gpuCountSegments(capacityOf(n).gpus)),
    all = sum(Object.values(gpus), (c) => c);
  return joinNonEmpty([
    formatCount(nodes.length, "node"),
    all && `${formatNumber(gpus.free)} of ${formatCount(all, "GPU")} free`,
  ]);
}

// Moves the keyboard focus between the nodes of the map, for the arrow keys, Home and End.
function moveFocus(event) {
  const buttons = [...$("map").querySelectorAll("button")],
    focusIndex = buttons.indexOf(event.target);
  const box = (button) => button.closest(".card, .tile").getBoundingClientRect();
  const nearestInNextRow = (candidates) => {
    const focusedBox = box(event.target),
      row = [];
    for (const button of candidates) {
      if (row.length && box(button).top !== box(row[0]).top) break;
      if (box(button).top !== focusedBox.top) row.push(button);
    }
    return row.sort((a, b) => Math.abs(box(a).left - focusedBox.left) - Math.abs(box(b).left - focusedBox.left))[0];
  };
  const move = {
    ArrowLeft: () => buttons[focusIndex - 1],
    ArrowRight: () => buttons[focusIndex + 1],
    Home: () => buttons[0],
    End: () => buttons.at(-1),
    ArrowUp: () => nearestInNextRow(buttons.slice(0, focusIndex).reverse()),
    ArrowDown: () => nearestInNextRow(buttons.slice(focusIndex)),
  }[event.key];
  if (!move || event.altKey) return;
  event.preventDefault();
  move()?.focus();
}
