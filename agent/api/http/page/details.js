"use strict";
// Draws the pools of a node, and the dialog with its GPUs, claims, workers and labels. The dialog asks that node.

const DETAILS_MS = 3000;
let detailed = null;

function poolBars(n) {
  const { cpus, memory_mb: memory, ...counters } = stockOf(n).pools,
    load = loadOf(n),
    over = isOverloaded(n);
  // The amount has a line of its own, because half a card is too narrow for it and the title.
  const pool = (title, amount, parts, remark) =>
    h("div.pool", pair(h("span.soft.cut", title), remark), bar(parts), h("span", amount));
  return h(
    "div.pools",
    cpus &&
      pool(
        "CPUs",
        `${number(cpus.available)} of ${number(cpus.total)} unclaimed`,
        over ? overloadedParts(n) : cpuParts(n),
        load != null && h(over ? "strong.bad" : "span.soft", `load ${load.toFixed(1)}${over ? ", overloaded" : ""}`),
      ),
    memory &&
      pool(
        "RAM",
        `${sizeOf(memory.available, memory.total)} free`,
        poolParts(memory),
        memory.claimed > 0 && h("span.soft", `${size(memory.claimed)} claimed`),
      ),
    Object.entries(counters).map(([name, counter]) =>
      pool(name, `${counter.available} of ${counter.total} free`, poolParts(counter)),
    ),
  );
}

function overloadedParts(n) {
  const { claimed, total } = stockOf(n).pools.cpus;
  return { claimed, overloaded: Math.max(total - claimed, total / 4) };
}

// `columns`: the function for a cell, by title.
const listing = (title, items, columns) =>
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
const gpuState = (gpu) => joined([GPU_STATES[gpu.state] ?? gpu.state, gpu.fault], ": ");
const claimText = (claim) => joined([userOf(claim), joined([jobOf(claim), claim.note, endOf(claim)], ", ")], ": ");
const keptText = ({ kept_for: waiter }) => waiter && `kept for ${userOf(waiter)}, who waits for ${wantedBy(waiter)}`;
const strayText = (p) => p.stray_of && `claim ${p.stray_of} was not given this GPU`;
const processText = (p) => `${p.user ?? "?"}: ${joined([p.name, `pid ${p.pid}`, size(p.memory_mb), strayText(p)], ", ")}`;

const GPU_COLUMNS = {
  GPU: (gpu) => h("span", { title: gpu.id }, `${gpu.index} \u00b7 ${modelOf(gpu)}`),
  State: gpuState,
  Memory: (gpu) =>
    h("div", gpu.memory_mb ? `${sizeOf(gpu.free_mb, gpu.memory_mb)} free` : "unknown", bar(gpuParts(gpu))),
  Use: (gpu) => joined([gpu.utilisation != null && `${gpu.utilisation}%`, idleOf(gpu)], ", "),
  "Held by": (gpu) => unique([...(gpu.claims ?? []).map(userOf), keptText(gpu)]).join(", "),
  Processes: (gpu) => (gpu.processes ?? []).map((process) => h("div", processText(process))),
};
const CLAIM_COLUMNS = {
  User: (claim) => joined([userOf(claim), claim.holder_name], "@"),
  Note: (claim) => joined([jobOf(claim), claim.note]),
  Holds: (claim) => holding([claim]),
  GPUs: (claim) => claim.gpus.join(", "),
  For: (claim) => claim.since_s != null && time(claim.since_s),
  "Ends in": (claim) => claim.ends_s != null && time(claim.ends_s),
  Id: (claim) => claim.claim_id,
};
const WORKER_COLUMNS = {
  Worker: (worker) => worker.name,
  State: (worker) => h("span", worker.state, marksOf(worker) && h("span.warn", `, ${marksOf(worker)}`)),
  Handle: (worker) => worker.handle,
  User: (worker) => worker.user && userOf(worker),
  Instance: (worker) => worker.instance,
};
const MODEL_COLUMNS = { Model: (m) => m.name, Engine: (m) => m.engine, "GPU memory": (m) => size(m.vram_mb) };

function drawDetails() {
  const n = detailed && cluster.nodes.get(detailed.id);
  if (!n) return;
  const { node, gpus, claims, problem } = detailed,
    labels = node?.labels ?? {};
  fill($("node-name"), nameOf(n));
  fill(
    $("facts"),
    h("p.soft", joined([n.addr, labels.cpu_model, labels.os, labels.arch, n.here && "serves this page"])),
    h(`p.flag.${n.state === "alive" ? "warn" : n.state}`, troubleOf(n)),
    problem && h("p.bad", problem),
    isLiving(n) &&
      [
        poolBars(n),
        listing("GPUs", gpus?.length ? gpus : stockOf(n).gpus, GPU_COLUMNS),
        listing("Claims", claims ?? claimsOf(n), CLAIM_COLUMNS),
        listing("Loaded models", node?.engines?.models ?? [], MODEL_COLUMNS),
      ].flat(),
    listing("Workers", node?.workers ?? [], WORKER_COLUMNS),
  );
  fill(
    $("labels"),
    values("Labels", labels),
    values("Measurements", isLiving(n) && n.vitals),
    values("Identity", { id: n.node_id, generation: n.generation }),
  );
}

function values(title, map) {
  const entries = Object.entries(map || {})
    .filter(([, value]) => value != null)
    .sort(([a], [b]) => byName(a, b));
  const text = (key, value) => (key.endsWith("_mb") && value >= 1024 ? `${value} (${size(value)})` : String(value));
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

async function showDetails(id) {
  const mine = (detailed = { id });
  drawDetails();
  $("node").showModal();
  while (detailed === mine && $("node").open) {
    if (!document.hidden) await readDetails(mine);
    drawDetails();
    await pause(DETAILS_MS);
  }
  if (detailed === mine) detailed = null;
}

async function readDetails(into) {
  try {
    into.node = (await ask(`nodes/${encodeURIComponent(into.id)}`)).node;
    drawDetails();
    if (isLiving(into.node)) {
      const gpus = gpusOf(stockOf(into.node).gpus.length ? [into.id] : []);
      [{ claims: into.claims }, into.gpus] = await Promise.all([ask("claims", { node: into.id }), gpus]);
    }
    into.problem = "";
  } catch (error) {
    into.problem = error.message;
  }
}
