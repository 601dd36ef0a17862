"use strict";
// Draws the resource bars of a node, and the dialog with the node's GPUs, claims, workers and labels. While the dialog
// is open, it polls that node through the agent.

const DIALOG_POLL_MS = 3000;
// The id and fetched data of the node whose dialog is open, or null.
let openDialog = null;

// Describes the bars for a node's CPUs, memory and custom resources.
function resourceBars(n) {
  const { cpus, memory_mb: memory, ...counters } = capacityOf(n).pools,
    load = loadOf(n),
    overloaded = isOverloaded(n);
  // Put the amount on its own line, because half a card is too narrow for both the amount and the title.
  const pool = (title, amount, parts, note) =>
    h("div.pool", leftAndRight(h("span.soft.cut", title), note), stackedBar(parts), h("span", amount));
  return h(
    "div.pools",
    cpus &&
      pool(
        "CPUs",
        `${formatNumber(cpus.available)} of ${formatNumber(cpus.total)} unclaimed`,
        overloaded ? overloadSegments(n) : cpuSegments(n),
        load != null &&
          h(overloaded ? "strong.bad" : "span.soft", `load ${load.toFixed(1)}${overloaded ? ", overloaded" : ""}`),
      ),
    memory &&
      pool(
        "RAM",
        `${formatSizeFraction(memory.available, memory.total)} free`,
        resourceSegments(memory),
        memory.claimed > 0 && h("span.soft", `${formatSize(memory.claimed)} claimed`),
      ),
    Object.entries(counters).map(([name, counter]) =>
      pool(name, `${counter.available} of ${counter.total} free`, resourceSegments(counter)),
    ),
  );
}

// Returns the CPU bar's segments for an overloaded node. The red segment is at least a quarter of the node's CPUs.
function overloadSegments(n) {
  const { claimed, total } = capacityOf(n).pools.cpus;
  return { claimed, overloaded: Math.max(total - claimed, total / 4) };
}

// Describes a table with a heading, or nothing if there are no items. `columns` maps each column's title to a function
// that returns an item's cell.
const titledTable = (title, items, columns) =>
  items.length > 0 && [
    h("h3", title),
    h(
      "table",
      h(
        "thead",
        h(
          "tr",
          Object.keys(columns).map((name) => h("th", { scope: "col" }, name)),
        ),
      ),
      h(
        "tbody",
        items.map((item) =>
          h(
            "tr",
            Object.entries(columns).map(([name, cell]) => h("td", { "data-label": name }, cell(item))),
          ),
        ),
      ),
    ),
  ];

const GPU_STATES = { busy: "used without a claim", kept: "kept for a waiter" };
const formatGpuState = (gpu) => joinNonEmpty([GPU_STATES[gpu.state] ?? gpu.state, gpu.fault], ": ");
const formatClaim = (claim) =>
  joinNonEmpty([userOf(claim), joinNonEmpty([formatJob(claim), claim.note, formatTimeLeft(claim)], ", ")], ": ");
const formatGpuReservation = ({ kept_for: waiter }) =>
  waiter && `kept for ${userOf(waiter)}, who waits for ${formatDemand(waiter)}`;
const formatStrayWarning = (process) => process.stray_of && `claim ${process.stray_of} was not given this GPU`;
function formatProcess(process) {
  const details = [process.name, `pid ${process.pid}`, formatSize(process.memory_mb), formatStrayWarning(process)];
  return `${process.user ?? "?"}: ${joinNonEmpty(details, ", ")}`;
}

const GPU_COLUMNS = {
  GPU: (gpu) => h("span", { title: gpu.id }, `${gpu.index} \u00b7 ${gpuModelName(gpu)}`),
  State: formatGpuState,
  Memory: (gpu) =>
    h(
      "div",
      gpu.memory_mb ? `${formatSizeFraction(gpu.free_mb, gpu.memory_mb)} free` : "unknown",
      stackedBar(gpuSegments(gpu)),
    ),
  Use: (gpu) => joinNonEmpty([gpu.utilisation != null && `${gpu.utilisation}%`, formatIdleTime(gpu)], ", "),
  "Held by": (gpu) => unique([...(gpu.claims ?? []).map(userOf), formatGpuReservation(gpu)]).join(", "),
  Processes: (gpu) => (gpu.processes ?? []).map((process) => h("div", formatProcess(process))),
};
const CLAIM_COLUMNS = {
  User: (claim) => joinNonEmpty([userOf(claim), claim.holder_name], "@"),
  Note: (claim) => joinNonEmpty([formatJob(claim), claim.note]),
  Holds: (claim) => formatHeldResources([claim]),
  GPUs: (claim) => claim.gpus.join(", "),
  "GPU use": (claim) =>
    joinNonEmpty([claim.gpu_use_percent != null && `${claim.gpu_use_percent}%`, formatClaimWarnings(claim)], ", "),
  For: (claim) => claim.since_s != null && formatDuration(claim.since_s),
  "Ends in": (claim) => claim.ends_s != null && formatDuration(claim.ends_s),
  Id: (claim) => claim.claim_id,
};
const WORKER_COLUMNS = {
  Worker: (worker) => (slotOf(worker) === undefined ? worker.name : `${worker.name}, slot ${slotOf(worker)}`),
  State: (worker) => h("span", worker.state, workerWarnings(worker) && h("span.warn", `, ${workerWarnings(worker)}`)),
  Handle: (worker) => worker.handle,
  User: (worker) => worker.user && userOf(worker),
  Instance: (worker) => worker.instance,
};
const MODEL_COLUMNS = {
  Model: (model) => model.name,
  Engine: (model) => model.engine,
  "GPU memory": (model) => formatSize(model.vram_mb),
};

function drawNodeDialog() {
  const n = openDialog && cluster.nodes.get(openDialog.id);
  if (!n) return;
  const { node, gpus, claims, problem } = openDialog,
    labels = node?.labels ?? {};
  renderChildren($("node-name"), nameOf(n));
  renderChildren(
    $("facts"),
    h("p.soft", joinNonEmpty([n.addr, labels.cpu_model, labels.os, labels.arch, n.here && "serves this page"])),
    h(`p.flag.${n.state === "alive" ? "warn" : n.state}`, formatNodeProblems(n)),
    problem && h("p.bad", problem),
    isAliveOrSuspect(n) &&
      [
        resourceBars(n),
        titledTable("GPUs", gpus?.length ? gpus : capacityOf(n).gpus, GPU_COLUMNS),
        titledTable("Claims", claims ?? claimsOf(n), CLAIM_COLUMNS),
        titledTable("Loaded models", node?.engines?.models ?? [], MODEL_COLUMNS),
      ].flat(),
    titledTable("Workers", node?.workers ?? [], WORKER_COLUMNS),
  );
  renderChildren(
    $("labels"),
    titledValueList("Labels", labels),
    titledValueList("Measurements", isAliveOrSuspect(n) && n.vitals),
    titledValueList("Identity", { id: n.node_id, generation: n.generation }),
  );
}

function titledValueList(title, map) {
  const entries = Object.entries(map || {})
    .filter(([, value]) => value != null)
    .sort(([a], [b]) => compareNames(a, b));
  const text = (key, value) =>
    key.endsWith("_mb") && value >= 1024 ? `${value} (${formatSize(value)})` : String(value);
  return (
    entries.length > 0 && [
      h("h3", title),
      h(
        "dl",
        entries.map(([key, value]) => [h("dt.soft", key), h("dd", text(key, value))]),
      ),
    ]
  );
}

// Opens the dialog for a node, and refreshes it until it is closed or shows another node.
async function openNodeDialog(id) {
  const thisDialog = (openDialog = { id });
  drawNodeDialog();
  $("node").showModal();
  while (openDialog === thisDialog && $("node").open) {
    if (!document.hidden) await fetchNodeDetails(thisDialog);
    drawNodeDialog();
    await sleep(DIALOG_POLL_MS);
  }
  if (openDialog === thisDialog) openDialog = null;
}

async function fetchNodeDetails(dialog) {
  try {
    dialog.node = (await callAgent(`nodes/${encodeURIComponent(dialog.id)}`)).node;
    drawNodeDialog();
    if (isAliveOrSuspect(dialog.node)) {
      const gpus = fetchGpus(capacityOf(dialog.node).gpus.length ? [dialog.id] : []);
      [{ claims: dialog.claims }, dialog.gpus] = await Promise.all([callAgent("claims", { node: dialog.id }), gpus]);
    }
    dialog.problem = "";
  } catch (error) {
    dialog.problem = error.message;
  }
}
