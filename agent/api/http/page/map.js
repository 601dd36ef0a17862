"use strict";
// Draws the map: a card for each node with a cell for each GPU, or, for many nodes, a tile with a dot for each GPU.
//
// The map is one stop for the Tab key; the arrow keys move between its nodes.

// Limits of nodes that are drawn. The owner of each card with GPUs is asked for their load and processes.
const CARDS = 120,
  TILES = 5000;
const NO_GPUS = "Without GPUs";
let tabStop = "";

const nodeClasses = (n) =>
  joined([n.state !== "alive" && n.state, isLiving(n) ? !isOpen(n) && "closed" : "gone", answerClass(n)], ".");
const opener = (n) => ({ type: "button", "data-node": n.node_id, tabindex: n.node_id === tabStop ? 0 : -1 });

function gpuCell(n, gpu) {
  const activity = cluster.activity.get(`${n.node_id} ${gpu.index}`) ?? {};
  const claims = gpu.claimed_share ? (activity.claims ?? []) : [];
  const processes = activity.processes ?? [];
  const users = unique(gpu.state === "busy" ? processes.map((process) => process.user) : claims.map(userOf));
  const free = gpu.memory_mb ? size(gpu.free_mb) : "";
  const idle = claims.length > 0 && idleOf(activity),
    ends = claims.map((claim) => claim.ends_s);
  const workerOf = (claim) => workersOf(n).find((worker) => worker.claim_id === claim.claim_id);
  const names = unique(claims.map((c) => workerOf(c)?.name || c.note || (c.job && `job ${c.job}`))).join(", ");
  const what = {
    free,
    shared: free && `${free} left`,
    busy: joined([unique(processes.map((process) => process.name)).join(", "), "no claim"], ": "),
    faulty: gpu.fault,
    claimed: names,
    kept: activity.kept_for && `for ${userOf(activity.kept_for)}`,
  };
  const title = joined(
    [
      `GPU ${gpu.index}, ${gpu.model ?? "unknown model"}: ${gpuState(gpu)}`,
      gpu.memory_mb && `${size(gpu.claimed_mb)} claimed, ${size(gpu.foreign_mb)} used without a claim, ${free} free`,
      keptText(activity),
      idle,
      ...claims.map(claimText),
      ...processes.map(processText),
    ],
    "\n",
  );
  return h(
    `div.gpu.${gpu.state}`,
    { title },
    pair(h("span", gpu.index), h("span", activity.utilisation != null && `${activity.utilisation}%`)),
    h("strong", users.join(", ") || { busy: "in use" }[gpu.state] || gpu.state),
    gpu.state === "shared" && names && h("span.what", names),
    h("span.what", what[gpu.state] || "\u00a0"),
    unique(claims.map(workerOf)).some(isAvoided) && h("span.what.warn", "avoided"),
    idle
      ? h("span.what.warn", idle)
      : ends.length > 0 && !ends.some((end) => end == null) && h("span.what", `${time(Math.max(...ends))} left`),
    bar(gpuParts(gpu)),
  );
}

function card(n) {
  const { gpus } = stockOf(n);
  const marked = unique(workersOf(n).map((worker) => marksOf(worker) && `${worker.name}: ${marksOf(worker)}`));
  return h(
    `article.card.${nodeClasses(n)}`,
    { key: n.node_id, "data-node": n.node_id },
    h(
      "div.title",
      h("button.name", opener(n), nameOf(n)),
      h("span.soft.cut", gpusText(n) || joined([usersOf(n).join(", "), labelsOf(n).arch])),
    ),
    h(`p.flag.${n.state === "alive" ? "warn" : n.state}`, troubleOf(n)),
    isLiving(n) && [
      h("p.flag.warn", joined(marked)),
      gpus.length > 0 &&
        h(
          "div.gpus",
          gpus.map((gpu) => gpuCell(n, gpu)),
        ),
      poolBars(n),
    ],
  );
}

// A tile is described anew only when something about its node has changed, because there can be thousands.
const tiles = new WeakMap();

function cachedTile(n) {
  const stock = stockOf(n),
    look = joined([troubleOf(n), nodeClasses(n), n.node_id === tabStop]);
  if (tiles.get(n)?.stock !== stock || tiles.get(n).look !== look) tiles.set(n, { stock, look, drawn: tile(n) });
  return tiles.get(n).drawn;
}

function tile(n) {
  const { gpus, pools } = stockOf(n),
    free = gpus.filter((gpu) => gpu.state === "free").length;
  const title = joined([
    nameOf(n),
    troubleOf(n),
    isLiving(n) &&
      (gpus.length
        ? `${free} of ${counted(gpus.length, "GPU")} free`
        : pools.cpus && `${number(pools.cpus.available)} of ${counted(pools.cpus.total, "CPU")} unclaimed`),
    usersOf(n).join(", "),
  ]);
  return h(
    `button.tile.${nodeClasses(n)}`,
    { key: n.node_id, ...opener(n), title, "aria-label": title },
    isLiving(n) &&
      (gpus.length
        ? gpus.map((gpu) => h(`span.${gpu.state}`))
        : [pools.cpus && bar(cpuParts(n)), pools.memory_mb && bar(poolParts(pools.memory_mb))]),
  );
}

// Returns the number of nodes drawn. Tiles are grouped by GPU model; cards only by whether they have GPUs.
function drawMap(nodes, view) {
  const isCards = view === "cards";
  const modelsOf = (n) => unique(stockOf(n).gpus.map(modelOf)).sort().join(" + ");
  const groupOf = (n) => (!stockOf(n).gpus.length ? NO_GPUS : isCards ? "With GPUs" : modelsOf(n));
  const order = (a, b) => byName(nameOf(a), nameOf(b));
  const groups = [...grouped([...nodes].sort(order), groupOf)].sort(
    ([a], [b]) => (a === NO_GPUS) - (b === NO_GPUS) || byName(a, b),
  );
  if (isCards) for (const [, group] of groups) group.sort((a, b) => stockOf(b).gpus.length - stockOf(a).gpus.length);
  const shown = groups.flatMap(([, group]) => group).slice(0, isCards ? CARDS : TILES),
    whole = new Map(groups);
  if (!shown.some((n) => n.node_id === tabStop)) tabStop = shown[0]?.node_id;
  cluster.watched = isCards ? shown.map((n) => n.node_id) : [];
  fill(
    $("map"),
    [...grouped(shown, groupOf)].map(([title, group]) =>
      h(
        "section",
        { key: title },
        h("h2", title, h("small", groupText(whole.get(title)))),
        h(`div.${view}`, group.map(isCards ? card : cachedTile)),
      ),
    ),
  );
  return shown.length;
}

function groupText(nodes) {
  const gpus = added(nodes.filter(isLiving), (n) => gpuCounts(stockOf(n).gpus)),
    all = sum(Object.values(gpus), (c) => c);
  return joined([counted(nodes.length, "node"), all && `${number(gpus.free)} of ${counted(all, "GPU")} free`]);
}

function moveFocus(event) {
  const buttons = [...$("map").querySelectorAll("button")],
    at = buttons.indexOf(event.target);
  const box = (button) => button.closest(".card, .tile").getBoundingClientRect();
  const nearestInNextRow = (candidates) => {
    const from = box(event.target),
      row = [];
    for (const button of candidates) {
      if (row.length && box(button).top !== box(row[0]).top) break;
      if (box(button).top !== from.top) row.push(button);
    }
    return row.sort((a, b) => Math.abs(box(a).left - from.left) - Math.abs(box(b).left - from.left))[0];
  };
  const move = {
    ArrowLeft: () => buttons[at - 1],
    ArrowRight: () => buttons[at + 1],
    Home: () => buttons[0],
    End: () => buttons.at(-1),
    ArrowUp: () => nearestInNextRow(buttons.slice(0, at).reverse()),
    ArrowDown: () => nearestInNextRow(buttons.slice(at)),
  }[event.key];
  if (!move || event.altKey) return;
  event.preventDefault();
  move()?.focus();
}
