"use strict";
// Implements the "Where can I run" box. It parses the input as flags, a requirement expression or plain words, asks the
// agent where such work would be placed, and records which nodes fit so that the map can highlight them.

const VERDICT_TEXTS = {
  infeasible: ", and waiting will not help: ask for less, or add a node",
  busy: " now, but some may when other work ends",
  gone: " now; only dead or left nodes would fit: restart their agents",
  unknown: ", but some nodes could not be checked because their data is missing or stale",
};
const AMOUNT_FLAGS = ["cpus", "memory", "gpus", "gpu_memory"];
const FLAGS = [...AMOUNT_FLAGS, "resource", "require", "model", "context"];
// Matches a flag and its value: `--gpus 2`, `--gpus=2`, `--memory 8 GiB`, `--require "a, b"` or `gpus=2`.
const FLAG_PATTERN = new RegExp(
  `(?:^|[\\s,]+)(?:(?:--|\u2014)([\\w-]+)[=\\s]*|(${AMOUNT_FLAGS.join("|")}|gpu-memory)\\s*=\\s*)` +
    `("[^"]*"|'[^']*'|(?!--)\\S*[^\\s,](?:\\s[kmgt]i?b?(?![^\\s,]))?)?,?`,
  "gi",
);
// Input is a requirement expression if it has an operator, or begins with a label such as gpu_nvidia. Any other input
// is a description in words or a model's name.
const REQUIREMENT_PATTERN = /[=<>[|]|^[!(]|^has\(|\bin \(|^[a-z]+(_[a-z0-9]+)+\s*(,|$)/;
// These kinds of line in a placement's explanation say why the best node was chosen, or why that choice is uncertain.
const REASON_KINDS = ["demand", "packing", "suspect", "stale"];
// Running a model in these modes is many times slower than running it entirely on GPUs.
const SLOW_RUN_MODES = ["offload", "cpu"];
// Maximum number of nodes to request from the agent. The limit keeps the response small, because each node comes with
// its reasons.
const MAX_EXPLAINED_NODES = 200,
  SHOWN_NAMES = 6,
  SHOWN_LINES = 3;

// The latest result for the input box. If `isComplete`, nodes that are not in `fitting` are dimmed as unfit.
const placement = { fitting: new Set(), best: null, isComplete: false, queryCount: 0 };

// Parses the user's input into arguments for the `place` call. Throws if a flag is unknown or has no value.
function parsePlacementInput(text) {
  const demand = {},
    task = {};
  const rest = text
    .replace(FLAG_PATTERN, (_, flag, dashlessFlag, rawValue = "") => {
      const name = (flag ?? dashlessFlag).toLowerCase().replaceAll("-", "_"),
        value = rawValue.replace(/^(["'])(.*)\1$/, "$2");
      if (!FLAGS.includes(name)) {
        throw new Error(`there is no flag --${flag}; there are --${FLAGS.join(", --").replaceAll("_", "-")}`);
      }
      if (!value) throw new Error(`--${flag ?? dashlessFlag} needs a value`);
      if (name === "resource") {
        const [counter, count = "1"] = value.split("=");
        demand.resources = { ...demand.resources, [counter]: /^\d+$/.test(count) ? +count : count };
      } else if (AMOUNT_FLAGS.includes(name)) demand[name] = value;
      else task[{ require: "requirement", model: "model", context: "context_tokens" }[name]] = value;
      return " ";
    })
    .trim();
  if (REQUIREMENT_PATTERN.test(rest)) task.requirement = joinNonEmpty([task.requirement, rest], ", ");
  else if (rest) task.description = rest;
  return { ...demand, task };
}

// Asks the agent where the work in the input box would run, and shows the result or the error.
async function refreshPlacement() {
  const text = $("question").value.trim(),
    queryNumber = ++placement.queryCount;
  let args,
    result,
    lines = [];
  try {
    if (text) {
      args = parsePlacementInput(text);
      result = await fetchPlacement(args);
      lines = placementElements(result);
    }
  } catch ({ message, problem }) {
    const requirement = args?.task.requirement;
    lines = [
      requirement && problem?.column && h("pre", `${requirement}\n${" ".repeat(problem.column - 1)}^`),
      h("p.bad", message),
      problem?.hint && h("p", problem.hint),
    ];
  }
  if (queryNumber !== placement.queryCount) return; // Discard this result, because a newer query has started.
  const explanation = result?.explanation;
  placement.fitting = new Set(explanation && goodFits(explanation).map((n) => n.node_id));
  placement.best = explanation?.chosen[0]?.node_id;
  placement.isComplete =
    explanation?.eligible_count > 0 &&
    (explanation.eligible_count === explanation.eligible.length || hasSlowFits(explanation));
  renderChildren($("answer"), lines);
  cluster.requestRedraw();
}

// Returns the nodes that fit. If the best node can run the model on GPUs, nodes that would run it slowly are left out.
const goodFits = ({ eligible }) =>
  eligible.filter((n) => !SLOW_RUN_MODES.includes(n.way) || SLOW_RUN_MODES.includes(eligible[0].way));
const hasSlowFits = (explanation) => goodFits(explanation).length < explanation.eligible.length;

async function fetchPlacement(args) {
  // Use a fixed seed, so that the choice among equally good nodes does not change with each refresh.
  const result = await callAgent("place", {
    ...args,
    explain: "always",
    review: true,
    limit: MAX_EXPLAINED_NODES,
    options: { seed: 1 },
  });
  const { description, requirement } = args.task;
  // If the input is a single word from which the agent inferred no needs, retry with the word as a label, such as
  // `ssd`.
  if (/^[a-z]\w*$/.test(description ?? "") && !requirement && !formatInferredNeeds(result)) {
    args.task = { requirement: description };
    return fetchPlacement(args);
  }
  return result;
}

// Formats the resources and requirements that the agent inferred from the user's input.
function formatInferredNeeds({ task, need }) {
  const { gpus, gpu_memory: gpuMemory, cpus, memory, resources = {} } = task.demand ?? {};
  return joinNonEmpty(
    [
      need?.text,
      gpus && joinNonEmpty([formatCount(gpus, "GPU"), gpuMemory && formatSize(gpuMemory, 100)], " with "),
      !gpus && gpuMemory && `${formatSize(gpuMemory, 100)} on one GPU`,
      cpus && formatCount(cpus, "CPU"),
      memory && `${formatSize(memory, 100)} of memory`,
      ...Object.entries(resources).map(([name, count]) => `${count} ${name}`),
      task.min_free_ram_mb && `${formatSize(task.min_free_ram_mb)} of free memory`,
      task.required_tools?.join(", "),
      task.requirement,
    ],
    ", ",
  );
}

// Describes the elements that show a placement result: the best node and its alternatives, or why no node fits.
function placementElements(result) {
  const { explanation, view, warnings } = result;
  const list = (title, texts) =>
    texts.length > 0 && [
      h("h3", title),
      h(
        "ul",
        texts.slice(0, SHOWN_LINES).map((text) => h("li", text)),
      ),
    ];
  const names = (shown, count) =>
    joinNonEmpty([shown.join(", "), count > shown.length && `${count - shown.length} more`], " and ");
  const needs = formatInferredNeeds(result),
    count = hasSlowFits(explanation) ? goodFits(explanation).length : explanation.eligible_count;
  const interpretation = [
    h(
      "p.soft",
      needs
        ? `The task ${result.need ? "" : "needs "}${needs}`
        : "No amount, model or requirement was recognised in this.",
    ),
    warnings.map((text) => h("p.warn", text)),
  ];
  if (explanation.chosen.length) {
    const others = goodFits(explanation)
      .filter((n) => n.node_id !== explanation.chosen[0].node_id)
      .slice(0, SHOWN_NAMES)
      .map(nameOf);
    const reasons = explanation.lines.filter((line) => REASON_KINDS.includes(line.kind)).map((line) => line.text);
    return [
      h("p", h("strong.good", nameOf(explanation.chosen[0])), ` ${reasons.join("; ") || "fits best"}`),
      h(
        "p.soft",
        `${formatNumber(count)} of ${formatCount(view.known, "node")} ${count === 1 ? "fits" : "fit"}`,
        others.length > 0 && `; also ${names(others, count - 1)}`,
        hasSlowFits(explanation) &&
          `. ${explanation.eligible_count - count} more could run it slowly, from main memory`,
      ),
      ...interpretation,
    ];
  }
  // List the nodes that may fit later before the nodes that can never fit.
  const nearest = [...explanation.near_misses].sort((a, b) => a.lasting - b.lasting);
  return [
    h(
      `p.${explanation.verdict === "busy" ? "warn" : "bad"}`,
      h("strong", `None of ${formatCount(view.known, "node")} fits`),
      VERDICT_TEXTS[explanation.verdict],
    ),
    ...interpretation,
    list(
      "Nearest",
      nearest.map((n) => `${nameOf(n)}: ${n.text}`),
    ) ||
      list(
        "Excluded by",
        explanation.totals.map((t) => `${t.text}: ${names(t.names, t.count)}`),
      ),
    list(
      "Would help",
      [
        ...explanation.lines.filter((line) => line.kind === "hint_model"),
        ...(explanation.verdict === "busy" ? [] : explanation.relax),
      ]
        .map((hint) => hint.text)
        .concat(explanation.hints),
    ),
  ];
}

// Returns the CSS classes that show whether a node fits the work in the input box.
function placementClass(n) {
  if (n.node_id === placement.best) return "fits.best";
  if (placement.fitting.has(n.node_id)) return "fits";
  return placement.isComplete ? "unfit" : "";
}
