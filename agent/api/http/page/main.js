"use strict";
// Attaches the event handlers of the page's controls, and redraws the page when the cluster changes.

// Unless the user has chosen a view, up to this many nodes are shown as cards, and more are shown as small tiles.
const MAX_NODES_FOR_CARD_VIEW = 48;
const TYPING_DEBOUNCE_MS = 250,
  PLACEMENT_POLL_MS = 5000;
// After each redraw, pause for this many times its duration. Drawing then takes at most a fifth of the time, so the
// page still reacts to keys with a large cluster or on a slow phone.
const REDRAW_PAUSE_FACTOR = 4,
  MIN_REDRAW_PAUSE_MS = 50;
let chosenView = ["cards", "tiles", "table"].find((view) => location.hash === `#${view}`);
let redrawTimer = 0,
  nextRedrawAt = 0,
  typingTimer = 0;

// Returns the nodes whose name, state, hardware or users match every word in the filter box.
function applyNodeFilter(nodes) {
  const words = $("filter").value.toLowerCase().split(/\s+/).filter(Boolean);
  const text = (n) =>
    joinNonEmpty([
      nameOf(n),
      n.state,
      n.addr,
      labelsOf(n).arch,
      formatNodeProblems(n),
      ...unique(capacityOf(n).gpus.flatMap((gpu) => [gpu.model, gpu.state])),
      ...usersOf(n),
      ...claimsOf(n).map((claim) => claim.note),
    ]).toLowerCase();
  if (!words.length) return nodes;
  return nodes.filter((n) => {
    const searchableText = text(n);
    return words.every((word) => searchableText.includes(word));
  });
}

function drawNodes(all) {
  const nodes = applyNodeFilter(all),
    view = chosenView ?? (nodes.length > MAX_NODES_FOR_CARD_VIEW ? "tiles" : "cards");
  document.querySelector(`#views [value=${view}]`).checked = true;
  $("table").hidden = view !== "table";
  // Draw the hidden view with no nodes, which empties it.
  const drawnCount = view === "table" ? drawMap([], view) + drawTable(nodes) : drawTable([]) + drawMap(nodes, view);
  renderChildren(
    $("shown"),
    drawnCount < nodes.length
      ? `${drawnCount} of ${formatCount(nodes.length, "node")}; use the filter to see the others`
      : nodes.length < all.length && `${nodes.length} of ${formatCount(all.length, "node")}`,
  );
}

function draw() {
  const startedAt = performance.now(),
    nodes = [...cluster.nodes.values()];
  drawHeader(nodes);
  // Wait for the first resource data. Without it, every node would appear to have no GPUs.
  if (!cluster.capacityByNode.size) return;
  drawTotals(nodes);
  drawNodes(nodes);
  drawWaiters(nodes);
  drawUsers(nodes);
  drawWorkers();
  drawEvents();
  drawNodeDialog();
  nextRedrawAt =
    performance.now() + Math.max(MIN_REDRAW_PAUSE_MS, REDRAW_PAUSE_FACTOR * (performance.now() - startedAt));
}

cluster.requestRedraw = () => {
  redrawTimer ||= setTimeout(() => {
    redrawTimer = 0;
    if (!document.hidden) draw();
  }, nextRedrawAt - performance.now());
};

$("question").addEventListener("input", () => {
  clearTimeout(typingTimer);
  typingTimer = setTimeout(refreshPlacement, TYPING_DEBOUNCE_MS);
});
$("examples").addEventListener("click", ({ target }) => {
  if (target.tagName !== "BUTTON") return;
  $("question").value = target.textContent;
  refreshPlacement();
});
$("filter").addEventListener("input", () => {
  clearTimeout(redrawTimer);
  redrawTimer = nextRedrawAt = 0; // Redraw without the usual pause, because the user is waiting for the result.
  cluster.requestRedraw();
});
$("views").addEventListener("click", ({ target }) => {
  if (!target.value) return;
  chosenView = target.value;
  history.replaceState(null, "", `#${chosenView}`);
  draw();
});
$("nodes").addEventListener("click", ({ target }) => {
  const { node, sort } = target.closest("[data-node], [data-sort]")?.dataset ?? {};
  if (node) openNodeDialog(node);
  if (sort) {
    sortBy(sort);
    draw();
  }
});
$("map").addEventListener("keydown", moveFocus);
$("map").addEventListener("focusin", ({ target }) => {
  // Make the focused node the only tab stop now, because the user may press Tab again before the next redraw.
  for (const button of $("map").querySelectorAll("[tabindex='0']")) button.tabIndex = -1;
  target.tabIndex = 0;
  tabStopNodeId = target.dataset.node;
});
document.addEventListener("keydown", (event) => {
  const inputId = { "/": "filter", "?": "question" }[event.key];
  if (!inputId || event.target.type === "search") return;
  event.preventDefault();
  $(inputId).focus();
});
document.addEventListener("visibilitychange", cluster.requestRedraw);

startFetching();
// Redraw every second, so that the displayed ages advance even without events.
repeatWhileVisible(
  async () => cluster.requestRedraw(),
  () => 1000,
);
repeatWhileVisible(
  async () => $("question").value && refreshPlacement(),
  () => Math.max(PLACEMENT_POLL_MS, 4 * POLL_MS_PER_NODE * cluster.nodes.size),
);
