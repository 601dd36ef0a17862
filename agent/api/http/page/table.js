"use strict";
// Draws the nodes as a table that can be sorted by each column.

const MAX_ROWS = 500;
const sorting = { key: "name", isDescending: false };

const countFreeGpus = (n) => capacityOf(n).gpus.filter((gpu) => gpu.state === "free").length;
const resourceColumn = (key, title, name, text) => [
  key,
  title,
  (n, pool = capacityOf(n).pools[name]) => pool && isAliveOrSuspect(n) && text(pool.available, pool.total),
  (n) => (isAliveOrSuspect(n) ? (capacityOf(n).pools[name]?.available ?? -1) : -1),
];

// Each column is [key, title, function for a node's cell, optional function for a node's sort value]. Without the last
// item, the column is sorted by its cell.
const COLUMNS = [
  ["name", "Name", (n) => h("button.name", { type: "button", "data-node": n.node_id }, nameOf(n)), nameOf],
  ["state", "State", (n) => h(`span.${n.state}`, n.state), (n) => STATES.indexOf(n.state)],
  [
    "gpus",
    "Free GPUs",
    (n) =>
      formatGpuModels(n) && joinNonEmpty([isAliveOrSuspect(n) && `${countFreeGpus(n)}`, formatGpuModels(n)], " of "),
    countFreeGpus,
  ],
  resourceColumn("cpus", "Unclaimed CPUs", "cpus", (free, all) => `${formatNumber(free)} of ${formatNumber(all)}`),
  ["load", "Load", (n) => h(isOverloaded(n) ? "strong.bad" : "span", loadOf(n)?.toFixed(2)), (n) => loadOf(n) ?? -1],
  resourceColumn("ram", "Free memory", "memory_mb", formatSizeFraction),
  ["users", "Users", (n) => usersOf(n).join(", ")],
  [
    "age",
    "Load age",
    (n) => ageInSeconds(n) != null && formatDuration(ageInSeconds(n)),
    (n) => ageInSeconds(n) ?? Number.MAX_VALUE,
  ],
  ["addr", "Address", (n) => n.addr],
  ["note", "Note", (n) => joinNonEmpty([n.here && "here", formatNodeProblems(n)])],
];

// Draws the nodes as table rows in the chosen sort order, and returns how many were drawn.
function drawTable(nodes) {
  const [, , cell, value = cell] = COLUMNS.find(([key]) => key === sorting.key),
    sign = sorting.isDescending ? -1 : 1;
  const compareRows = ([x, a], [y, b]) =>
    sign * ((typeof x === "number" ? x - y : compareNames(x, y)) || compareNames(nameOf(a), nameOf(b)));
  const shown = nodes
      .map((n) => [value(n), n])
      .sort(compareRows)
      .slice(0, MAX_ROWS),
    focused = document.activeElement;
  const direction = (key) => (key !== sorting.key ? "none" : sorting.isDescending ? "descending" : "ascending");
  renderChildren(
    $("heads"),
    COLUMNS.map(([key, title]) =>
      h(
        "th",
        { id: `head-${key}`, scope: "col", "aria-sort": direction(key) },
        h("button", { type: "button", "data-sort": key }, title),
      ),
    ),
  );
  renderChildren(
    $("members"),
    shown.map(([, n]) =>
      h(
        `tr.${placementClass(n) === "unfit" ? "unfit" : ""}`,
        { key: n.node_id },
        COLUMNS.map(([, title, draw]) => h("td", { "data-label": title }, draw(n))),
      ),
    ),
  );
  // Restore the focus, because a row loses it when the row is moved.
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });
  return shown.length;
}

function sortBy(key) {
  sorting.isDescending = sorting.key === key && !sorting.isDescending;
  sorting.key = key;
}
