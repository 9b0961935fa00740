// Builds elements and updates the document in place. Text only ever becomes text nodes, because names come from other sites.

/** @typedef {Node | string | false | null | undefined} Child */

const HANDLERS = /** @type {const} */ (["onclick", "onchange", "oninput", "onsubmit"]);

/** @param {Child[]} children */
const present = children => /** @type {(Node | string)[]} */ (children.filter(Boolean));

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag @param {string | Partial<HTMLElementTagNameMap[Tag]>} properties the class, or any properties @param {Child[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function make(tag, properties, ...children) {
  const element = document.createElement(tag);
  element.append(...present(children));
  return Object.assign(element, typeof properties === "string" ? properties && { className: properties } : properties);
}

/** Builds an SVG element. @param {string} tag @param {Record<string, string | number>} attributes @param {Child[]} children */
export function shape(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, `${value}`);
  element.append(...present(children));
  return element;
}

/** @param {string} id */
export const byId = id => /** @type {HTMLElement} */ (document.getElementById(id));

/** Gives an element new content. Nodes that remain keep their focus, caret and scroll position. @param {string} id @param {Child[]} children */
export function draw(id, ...children) {
  const focused = document.activeElement?.id;
  morphChildren(byId(id), make("div", "", ...children));
  // A node loses the focus when it moves, as in a table that was sorted again.
  if (focused && document.activeElement === document.body) byId(focused)?.focus({ preventScroll: true });
}

/** Nodes with the same key are interchangeable. @param {Node} node */
const keyOf = node => (node instanceof Element ? `${node.tagName} ${node.id || (node.classList[0] ?? "")}` : "");

/** @param {Element} old @param {Element} fresh */
function morphChildren(old, fresh) {
  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  for (const node of old.childNodes) unused.get(keyOf(node))?.push(node) ?? unused.set(keyOf(node), [node]);
  const wanted = [...fresh.childNodes].map(node => morph(unused.get(keyOf(node))?.shift(), node));
  for (const node of [...unused.values()].flat()) node.remove();
  let next = old.firstChild;
  for (const node of wanted) {
    if (node === next) next = node.nextSibling;
    else old.insertBefore(node, next);
  }
}

/** Makes `old` equal to `fresh`, and returns the node to keep. @param {ChildNode | undefined} old @param {ChildNode} fresh */
function morph(old, fresh) {
  if (!old) return fresh;
  if (!(old instanceof Element && fresh instanceof Element)) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return old;
  }
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  // The user decides whether a <details> is open.
  for (const name of old.getAttributeNames()) if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  const [target, source] = /** @type {HTMLInputElement[]} */ ([old, fresh]);
  for (const handler of HANDLERS) if (target[handler] !== source[handler]) Object.assign(target, { [handler]: source[handler] });
  const { value, checked, indeterminate } = source;
  morphChildren(old, fresh);
  if (old instanceof HTMLInputElement) Object.assign(old, { checked, indeterminate });
  if (old.matches("input, select") && target.value !== value) target.value = value;
  return old;
}
