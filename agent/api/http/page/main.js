"use strict";
// Connects the controls, and redraws the page when the cluster changes.

// Up to this many nodes, the map begins as cards.
const FEW_NODES = 48;
const TYPING_MS = 250,
  QUESTION_MS = 5000;
// Drawing takes at most a fifth of the time, so that a large cluster or a slow phone still reacts to keys.
const REST = 4,
  SHORTEST_REST_MS = 50;
let chosenView = ["cards", "tiles", "table"].find((view) => location.hash === `#${view}`);
let drawing = 0,
  restUntil = 0,
  typing = 0;

function matching(nodes) {
  const words = $("filter").value.toLowerCase().split(/\s+/).filter(Boolean);
  const text = (n) =>
    joined([
      nameOf(n),
      n.state,
      n.addr,
      labelsOf(n).arch,
      troubleOf(n),
      ...unique(stockOf(n).gpus.flatMap((gpu) => [gpu.model, gpu.state])),
      ...usersOf(n),
      ...claimsOf(n).map((claim) => claim.note),
    ]).toLowerCase();
  return words.length
    ? nodes.filter((n) => {
        const all = text(n);
        return words.every((word) => all.includes(word));
      })
    : nodes;
}

function drawNodes(all) {
  const nodes = matching(all),
    view = chosenView ?? (nodes.length > FEW_NODES ? "tiles" : "cards");
  document.querySelector(`#views [value=${view}]`).checked = true;
  $("table").hidden = view !== "table";
  const drawn = view === "table" ? drawMap([], view) + drawTable(nodes) : drawTable([]) + drawMap(nodes, view);
  fill(
    $("shown"),
    drawn < nodes.length
      ? `${drawn} of ${counted(nodes.length, "node")}; use the filter to see the others`
      : nodes.length < all.length && `${nodes.length} of ${counted(all.length, "node")}`,
  );
}

function draw() {
  const began = performance.now(),
    nodes = [...cluster.nodes.values()];
  drawHeader(nodes);
  if (!cluster.stocks.size) return; // without amounts, every node would appear as one without GPUs
  drawTotals(nodes);
  drawNodes(nodes);
  drawWaiters(nodes);
  drawUsers(nodes);
  drawWorkers();
  drawEvents();
  drawDetails();
  restUntil = performance.now() + Math.max(SHORTEST_REST_MS, REST * (performance.now() - began));
}

cluster.changed = () => {
  drawing ||= setTimeout(() => {
    drawing = 0;
    if (!document.hidden) draw();
  }, restUntil - performance.now());
};

$("question").addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(askQuestion, TYPING_MS);
});
$("examples").addEventListener("click", ({ target }) => {
  if (target.tagName !== "BUTTON") return;
  $("question").value = target.textContent;
  askQuestion();
});
$("filter").addEventListener("input", () => {
  clearTimeout(drawing);
  drawing = restUntil = 0; // someone is waiting for this one
  cluster.changed();
});
$("views").addEventListener("click", ({ target }) => {
  if (!target.value) return;
  chosenView = target.value;
  history.replaceState(null, "", `#${chosenView}`);
  draw();
});
$("nodes").addEventListener("click", ({ target }) => {
  const { node, sort } = target.closest("[data-node], [data-sort]")?.dataset ?? {};
  if (node) showDetails(node);
  if (sort) {
    sortBy(sort);
    draw();
  }
});
$("map").addEventListener("keydown", moveFocus);
$("map").addEventListener("focusin", ({ target }) => {
  // At once, because the next Tab may come before the next drawing.
  for (const button of $("map").querySelectorAll("[tabindex='0']")) button.tabIndex = -1;
  target.tabIndex = 0;
  tabStop = target.dataset.node;
});
document.addEventListener("keydown", (event) => {
  const box = { "/": "filter", "?": "question" }[event.key];
  if (!box || event.target.type === "search") return;
  event.preventDefault();
  $(box).focus();
});
document.addEventListener("visibilitychange", cluster.changed);

connect();
repeat(
  async () => cluster.changed(),
  () => 1000,
); // times go on without news
repeat(
  async () => $("question").value && askQuestion(),
  () => Math.max(QUESTION_MS, 4 * CAPACITY_NODE_MS * cluster.nodes.size),
);
