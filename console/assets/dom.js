// Builds and updates the DOM. Strings only ever become text nodes and attribute values.

/** @typedef {Node | string | false | null | undefined} Child */

const SVG_TAGS = ["svg", "path", "rect"];

/**
 * Creates an element.
 * @param {string} selector The tag and its classes, such as `p.note`.
 * @param {Child | Child[]} [children]
 * @param {Record<string, string | number>} [attributes]
 * @returns {Element}
 */
export function h(selector, children, attributes = {}) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  // An absent child keeps its position, so that `update` matches its siblings.
  element.append(...[children].flat().map((child) => child || ""));
  return element;
}

/**
 * Makes `current` look like `wanted`, and keeps the focus and the selection.
 * @param {ChildNode} current
 * @param {ChildNode} wanted
 */
export function update(current, wanted) {
  if (current.isEqualNode(wanted)) return;
  if (!(current instanceof Element && wanted instanceof Element) || current.tagName !== wanted.tagName) {
    current.replaceWith(wanted);
    return;
  }
  for (const name of current.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) current.setAttribute(name, value);
  const [old, fresh] = [[...current.childNodes], [...wanted.childNodes]];
  old.forEach((child, index) => (index < fresh.length ? update(child, fresh[index]) : child.remove()));
  current.append(...fresh.slice(old.length));
}
