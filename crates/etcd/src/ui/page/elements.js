// Builds elements, and brings the document up to date with them.

const SVG_TAGS = ["svg", "path"];
const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit", "onpointermove", "onpointerleave"];

// `h("a.plain", { href }, "text")` is an element with classes, attributes and children.
/** @param {string} selector @param {...(Child | Attributes)} children */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  if (classes.length) element.classList.add(...classes);
  const parts = /** @type {any[]} */ (children);
  const attributes = parts[0]?.constructor === Object ? parts.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(name)) Object.assign(element, { [name]: value });
    else if (value !== null && value !== undefined) setAttribute(element, name, value);
  }
  for (const child of parts.flat(Infinity)) if (child) element.append(child);
  return element;
}

// The Content-Security-Policy allows styles only through the object model.
/** @param {Element & ElementCSSInlineStyle} element @param {string} name @param {any} value */
function setAttribute(element, name, value) {
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

// Makes `shown` equal to `wanted`. Nodes stay where possible, and with them the focus, the
// selection, and what the user has typed. Nodes with different `data-id` are never the same.
/** @param {any} shown @param {any} wanted */
export function patch(shown, wanted) {
  if (shown.nodeType === Node.TEXT_NODE) {
    if (shown.data !== wanted.data) shown.data = wanted.data;
    return;
  }
  for (const name of shown.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) !== value) setAttribute(shown, name, value);
  }
  for (const name of HANDLERS) if (shown[name] !== wanted[name]) shown[name] = wanted[name];
  /** @param {any} node */
  const identity = (node) => `${node.nodeName} ${node.dataset?.id}`;
  const children = [...wanted.childNodes];
  const identities = new Set(children.map(identity));
  for (const child of [...shown.childNodes]) if (!identities.has(identity(child))) child.remove();
  let next = shown.firstChild;
  for (const child of children) {
    if (next && identity(next) === identity(child)) {
      patch(next, child);
      next = next.nextSibling;
    } else {
      shown.insertBefore(child, next);
    }
  }
  while (children.length < shown.childNodes.length) shown.lastChild.remove();
}
