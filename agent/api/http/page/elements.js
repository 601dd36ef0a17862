"use strict";
// Formats amounts, and updates the DOM from element descriptions (a small virtual DOM). Text may come from hostile
// nodes, so it is only ever inserted as a text node, never as markup.

const $ = (id) => document.getElementById(id);
const sum = (items, amountOf) => items.reduce((total, item) => total + (amountOf(item) || 0), 0);
const unique = (items) => [...new Set(items.filter(Boolean))];
const joinNonEmpty = (parts, separator = " \u00b7 ") => parts.filter(Boolean).join(separator);
const compareNames = new Intl.Collator("en", { numeric: true }).compare;

const NUMBER_FORMAT = new Intl.NumberFormat("en", { maximumFractionDigits: 2 });
const formatNumber = (amount) => NUMBER_FORMAT.format(amount);
const formatCount = (count, noun) => `${formatNumber(count)} ${noun}${count > 0 && count <= 1 ? "" : "s"}`;
// Returns the index of the unit in which to show a size: 0 for MiB, 1 for GiB, 2 for TiB.
function sizeUnitIndex(mb) {
  if (mb < 1024) return 0;
  return mb < 1024 ** 2 ? 1 : 2;
}

// Formats a size in the given unit, without the unit's name. Results below `decimalBelow` keep one decimal place.
function formatInUnit(mb, unitIndex, decimalBelow = 10) {
  const amount = mb / 1024 ** unitIndex;
  return formatNumber(+amount.toFixed(amount < decimalBelow ? 1 : 0));
}

const formatSize = (mb, decimalBelow) =>
  mb == null ? "" : `${formatInUnit(mb, sizeUnitIndex(mb), decimalBelow)} ${["MiB", "GiB", "TiB"][sizeUnitIndex(mb)]}`;

// Formats two sizes as "3 of 16 GiB". The first size gets its own unit only if that unit differs.
function formatSizeFraction(part, whole) {
  const sharesUnit = !part || sizeUnitIndex(part) === sizeUnitIndex(whole);
  return `${sharesUnit ? formatInUnit(part, sizeUnitIndex(whole)) : formatSize(part)} of ${formatSize(whole)}`;
}

function formatDuration(seconds) {
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} d`;
}

function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return groups;
}

// Returns the description of an element, as in h("p.soft", {title: "..."}, "text", h(...)). Children that are false,
// null or "" are left out. Two attributes are special: `key` identifies an element across redraws, and `grow` sets its
// flex-grow.
function h(selector, ...rest) {
  const [tag, ...classes] = selector.split(".");
  const hasAttributes = rest[0]?.constructor === Object && !rest[0].tag;
  const attributes = { ...(hasAttributes ? rest.shift() : {}), class: joinNonEmpty(classes, " ") || null };
  return { tag, attributes, children: rest.flat(2).filter((child) => child || child === 0) };
}

// Makes the children of a DOM element match the given descriptions. Only differences are applied, so that the focus,
// selected text and tooltips survive a redraw, and screen readers announce nothing twice.
function renderChildren(parent, ...descriptions) {
  const children = descriptions.flat(2).filter((child) => child || child === 0);
  const elementsByKey = new Map();
  for (const old of parent.children) if (old.drawn?.attributes.key) elementsByKey.set(old.drawn.attributes.key, old);
  const wantedKeys = new Set(children.map((child) => child.attributes?.key));
  for (const [key, old] of elementsByKey) if (!wantedKeys.has(key)) old.remove();

  // Reuse the existing child that has the same key, or, without a key, the child at the same position.
  let next = parent.firstChild;
  for (const child of children) {
    const element = updateOrCreateNode(child.attributes?.key ? elementsByKey.get(child.attributes.key) : next, child);
    if (element === next) next = next.nextSibling;
    else parent.insertBefore(element, next);
  }
  // Remove the leftover children.
  while (next) {
    const old = next;
    next = next.nextSibling;
    old.remove();
  }
}

// Returns a DOM node that matches a description or a text. Updates and returns `old` if that node can be reused.
// Each element remembers the description from which it was last drawn in its property `drawn`.
function updateOrCreateNode(old, description) {
  if (!description.tag) {
    if (old?.nodeType !== Node.TEXT_NODE) return document.createTextNode(description);
    if (old.data !== String(description)) old.data = description;
    return old;
  }
  if (old?.drawn === description) return old;
  const canReuse = old?.drawn?.tag === description.tag && old.drawn.attributes.key === description.attributes.key;
  const element = canReuse ? old : document.createElement(description.tag);
  const oldAttributes = element.drawn?.attributes ?? {};
  for (const name of Object.keys({ ...oldAttributes, ...description.attributes })) {
    const value = description.attributes[name];
    if (value === oldAttributes[name] || name === "key") continue;
    if (name === "grow") element.style.flexGrow = value;
    else if (value == null) element.removeAttribute(name);
    else element.setAttribute(name, value);
  }
  element.drawn = description;
  renderChildren(element, description.children);
  return element;
}

// Describes a stacked bar. `parts` maps each segment's CSS class to its amount, such as {claimed: 3, free: 5}.
function stackedBar(parts) {
  const shown = Object.entries(parts).filter(([, amount]) => amount > 0),
    whole = sum(shown, ([, amount]) => amount);
  return h(
    "span.bar",
    shown.map(([kind, amount]) => h(`span.${kind}`, { grow: Math.round((1000 * amount) / whole) })),
  );
}

const leftAndRight = (left, right) => h("div.pair", left, right);
