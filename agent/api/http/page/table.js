"use strict";
// Draws the nodes as a table that can be sorted by each column.

const ROWS = 500;
const sorting = { key: "name", isDown: false };

const freeGpus = (n) => stockOf(n).gpus.filter((gpu) => gpu.state === "free").length;
const poolColumn = (key, title, name, text) => [
  key,
  title,
  (n, pool = stockOf(n).pools[name]) => pool && isLiving(n) && text(pool.available, pool.total),
  (n) => (isLiving(n) ? (stockOf(n).pools[name]?.available ?? -1) : -1),
];

// Each column has a key, a title, a function for the cell, and one for the value to sort by if that is not the cell.
const COLUMNS = [
  ["name", "Name", (n) => h("button.name", { type: "button", "data-node": n.node_id }, nameOf(n)), nameOf],
  ["state", "State", (n) => h(`span.${n.state}`, n.state), (n) => STATES.indexOf(n.state)],
  ["gpus", "Free GPUs", (n) => gpusText(n) && joined([isLiving(n) && `${freeGpus(n)}`, gpusText(n)], " of "), freeGpus],
  poolColumn("cpus", "Unclaimed CPUs", "cpus", (free, all) => `${number(free)} of ${number(all)}`),
  ["load", "Load", (n) => h(isOverloaded(n) ? "strong.bad" : "span", loadOf(n)?.toFixed(2)), (n) => loadOf(n) ?? -1],
  poolColumn("ram", "Free memory", "memory_mb", sizeOf),
  ["users", "Users", (n) => usersOf(n).join(", ")],
  ["age", "Load age", (n) => ageOf(n) != null && time(ageOf(n)), (n) => ageOf(n) ?? Number.MAX_VALUE],
  ["addr", "Address", (n) => n.addr],
  ["note", "Note", (n) => joined([n.here && "here", troubleOf(n)])],
];

// Returns the number of nodes drawn.
function drawTable(nodes) {
  const [, , cell, value = cell] = COLUMNS.find(([key]) => key === sorting.key),
    sign = sorting.isDown ? -1 : 1;
  const order = ([x, a], [y, b]) =>
    sign * ((typeof x === "number" ? x - y : byName(x, y)) || byName(nameOf(a), nameOf(b)));
  const shown = nodes
      .map((n) => [value(n), n])
      .sort(order)
      .slice(0, ROWS),
    focused = document.activeElement;
  const direction = (key) => (key !== sorting.key ? "none" : sorting.isDown ? "descending" : "ascending");
  fill(
    $("heads"),
    COLUMNS.map(([key, title]) =>
      h(
        "th",
        { id: `head-${key}`, scope: "col", "aria-sort": direction(key) },
        h("button", { type: "button", "data-sort": key }, title),
      ),
    ),
  );
  fill(
    $("members"),
    shown.map(([, n]) =>
      h(
        `tr.${answerClass(n) === "unfit" ? "unfit" : ""}`,
        { key: n.node_id },
        COLUMNS.map(([, title, draw]) => h("td", { "data-label": title }, draw(n))),
      ),
    ),
  );
  if (focused !== document.activeElement) focused.focus({ preventScroll: true }); // a row that moves loses the focus
  return shown.length;
}

function sortBy(key) {
  sorting.isDown = sorting.key === key && !sorting.isDown;
  sorting.key = key;
}
