"use strict";
// The question box: reads flags, a requirement or words, asks where that would run, and tells the map which nodes fit.

const VERDICTS = {
  infeasible: ", and waiting will not help: ask for less, or add a node",
  busy: " now, but some may when other work ends",
  gone: " now; only dead or left nodes would fit: restart their agents",
  unknown: ", but some nodes could not be checked because their data is missing or stale",
};
const AMOUNTS = ["cpus", "memory", "gpus", "gpu_memory"];
const FLAGS = [...AMOUNTS, "resource", "require", "model", "context"];
// A flag with its value: `--gpus 2`, `--gpus=2`, `--memory 8 GiB`, `--require "a, b"`; also `gpus=2`.
const FLAG = new RegExp(
  `(?:^|[\\s,]+)(?:(?:--|\u2014)([\\w-]+)[=\\s]*|(${AMOUNTS.join("|")}|gpu-memory)\\s*=\\s*)` +
    `("[^"]*"|'[^']*'|(?!--)\\S*[^\\s,](?:\\s[kmgt]i?b?(?![^\\s,]))?)?,?`,
  "gi",
);
// A requirement has an operator, or begins with a label such as gpu_nvidia. Anything else is words or a model's name.
const REQUIREMENT = /[=<>[|]|^[!(]|^has\(|\bin \(|^[a-z]+(_[a-z0-9]+)+\s*(,|$)/;
// The lines of an explanation that say why the best node is chosen, or that it is in doubt.
const REASONS = ["demand", "packing", "suspect", "stale"];
// Ways to run a model that are many times slower than on GPUs.
const SLOW_WAYS = ["offload", "cpu"];
// Limit of nodes that an answer names, because each comes with its reasons.
const NAMED = 200,
  SHOWN_NAMES = 6,
  SHOWN_LINES = 3;

const answer = { fitting: new Set(), best: null, isComplete: false, asked: 0 };

// Returns the arguments of `place`. Throws an Error for a flag that is unknown or has no value.
function readQuestion(text) {
  const demand = {},
    task = {};
  const rest = text
    .replace(FLAG, (_, flag, bare, given = "") => {
      const name = (flag ?? bare).toLowerCase().replaceAll("-", "_"),
        value = given.replace(/^(["'])(.*)\1$/, "$2");
      if (!FLAGS.includes(name)) {
        throw new Error(`there is no flag --${flag}; there are --${FLAGS.join(", --").replaceAll("_", "-")}`);
      }
      if (!value) throw new Error(`--${flag ?? bare} needs a value`);
      if (name === "resource") {
        const [counter, count = "1"] = value.split("=");
        demand.resources = { ...demand.resources, [counter]: /^\d+$/.test(count) ? +count : count };
      } else if (AMOUNTS.includes(name)) demand[name] = value;
      else task[{ require: "requirement", model: "model", context: "context_tokens" }[name]] = value;
      return " ";
    })
    .trim();
  if (REQUIREMENT.test(rest)) task.requirement = joined([task.requirement, rest], ", ");
  else if (rest) task.description = rest;
  return { ...demand, task };
}

async function askQuestion() {
  const text = $("question").value.trim(),
    mine = ++answer.asked;
  let args,
    found,
    lines = [];
  try {
    if (text) {
      args = readQuestion(text);
      found = await placed(args);
      lines = answerLines(found);
    }
  } catch ({ message, problem }) {
    const requirement = args?.task.requirement;
    lines = [
      requirement && problem?.column && h("pre", `${requirement}\n${" ".repeat(problem.column - 1)}^`),
      h("p.bad", message),
      problem?.hint && h("p", problem.hint),
    ];
  }
  if (mine !== answer.asked) return;
  const why = found?.explanation;
  answer.fitting = new Set(why && asGood(why).map((n) => n.node_id));
  answer.best = why?.chosen[0]?.node_id;
  answer.isComplete = why?.eligible_count > 0 && (why.eligible_count === why.eligible.length || hasSlower(why));
  fill($("answer"), lines);
  cluster.changed();
}

// Returns the nodes that fit, without those that could run a model only slowly when the best one has GPUs for it.
const asGood = ({ eligible }) =>
  eligible.filter((n) => !SLOW_WAYS.includes(n.way) || SLOW_WAYS.includes(eligible[0].way));
const hasSlower = (why) => asGood(why).length < why.eligible.length;

async function placed(args) {
  // One seed for all questions, so that the choice among equal nodes does not jump with each refresh.
  const found = await ask("place", { ...args, explain: "always", review: true, limit: NAMED, options: { seed: 1 } });
  const { description, requirement } = args.task;
  // A single word that means nothing as a task is a label, such as `ssd`.
  if (/^[a-z]\w*$/.test(description ?? "") && !requirement && !needsText(found)) {
    args.task = { requirement: description };
    return placed(args);
  }
  return found;
}

// Says what the agent took the question to mean.
function needsText({ task, need }) {
  const { gpus, gpu_memory: gpuMemory, cpus, memory, resources = {} } = task.demand ?? {};
  return joined(
    [
      need?.text,
      gpus && joined([counted(gpus, "GPU"), gpuMemory && size(gpuMemory, 100)], " with "),
      !gpus && gpuMemory && `${size(gpuMemory, 100)} on one GPU`,
      cpus && counted(cpus, "CPU"),
      memory && `${size(memory, 100)} of memory`,
      ...Object.entries(resources).map(([name, count]) => `${count} ${name}`),
      task.min_free_ram_mb && `${size(task.min_free_ram_mb)} of free memory`,
      task.required_tools?.join(", "),
      task.requirement,
    ],
    ", ",
  );
}

function answerLines(found) {
  const { explanation: why, view, warnings } = found;
  const list = (title, texts) =>
    texts.length > 0 && [
      h("h3", title),
      h(
        "ul",
        texts.slice(0, SHOWN_LINES).map((text) => h("li", text)),
      ),
    ];
  const names = (shown, count) =>
    joined([shown.join(", "), count > shown.length && `${count - shown.length} more`], " and ");
  const needs = needsText(found),
    count = hasSlower(why) ? asGood(why).length : why.eligible_count;
  const read = [
    h(
      "p.soft",
      needs
        ? `The task ${found.need ? "" : "needs "}${needs}`
        : "No amount, model or requirement was recognised in this.",
    ),
    warnings.map((text) => h("p.warn", text)),
  ];
  if (why.chosen.length) {
    const others = asGood(why)
      .filter((n) => n.node_id !== why.chosen[0].node_id)
      .slice(0, SHOWN_NAMES)
      .map(nameOf);
    const reasons = why.lines.filter((line) => REASONS.includes(line.kind)).map((line) => line.text);
    return [
      h("p", h("strong.good", nameOf(why.chosen[0])), ` ${reasons.join("; ") || "fits best"}`),
      h(
        "p.soft",
        `${number(count)} of ${counted(view.known, "node")} ${count === 1 ? "fits" : "fit"}`,
        others.length > 0 && `; also ${names(others, count - 1)}`,
        hasSlower(why) && `. ${why.eligible_count - count} more could run it slowly, from main memory`,
      ),
      ...read,
    ];
  }
  // Nodes that can fit later come before those that never can.
  const nearest = [...why.near_misses].sort((one, other) => one.lasting - other.lasting);
  return [
    h(
      `p.${why.verdict === "busy" ? "warn" : "bad"}`,
      h("strong", `None of ${counted(view.known, "node")} fits`),
      VERDICTS[why.verdict],
    ),
    ...read,
    list(
      "Nearest",
      nearest.map((n) => `${nameOf(n)}: ${n.text}`),
    ) ||
      list(
        "Excluded by",
        why.totals.map((t) => `${t.text}: ${names(t.names, t.count)}`),
      ),
    list(
      "Would help",
      [...why.lines.filter((line) => line.kind === "hint_model"), ...(why.verdict === "busy" ? [] : why.relax)]
        .map((hint) => hint.text)
        .concat(why.hints),
    ),
  ];
}

const answerClass = (n) =>
  n.node_id === answer.best ? "fits.best" : answer.fitting.has(n.node_id) ? "fits" : answer.isComplete ? "unfit" : "";
