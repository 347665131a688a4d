// Builds and updates elements. Strings only ever become text nodes and attribute values, so no name is parsed as markup.

const SVG_TAGS = new Set(["svg", "path"]);

/** @type {WeakMap<Element, (() => void) | undefined>} */
const clickHandlers = new WeakMap();

/** @typedef {Record<string, string | number | false | null | undefined>} Attributes */

/**
 * Creates an element.
 * @param {string} selector The tag and its classes, as in `td.number`.
 * @param {...(Attributes | Child)} parts Children, and objects of attributes.
 * @returns {Element}
 */
export function h(selector, ...parts) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));
  /** @param {Attributes | Child} part */
  const add = (part) => {
    // An absent child keeps its place. Otherwise `patch` would replace its later siblings when it appears.
    if (part === null || part === undefined || part === false) element.append(document.createComment(""));
    else if (Array.isArray(part)) part.forEach(add);
    else if (part instanceof Node) element.append(part);
    else if (typeof part !== "object") element.append(String(part));
    else {
      for (const [name, value] of Object.entries(part)) {
        if (value || value === 0) setAttribute(element, name, String(value));
      }
    }
  };
  parts.forEach(add);
  return element;
}

/** Unlike a listener, the handler follows its button through `patch`. @param {Element} button @param {() => void} handler */
export function onClick(button, handler) {
  clickHandlers.set(button, handler);
  return button;
}

addEventListener("click", ({ target }) => {
  const button = target instanceof Element && target.closest("button");
  if (button) clickHandlers.get(button)?.();
});

/** @param {Element} element @param {string} name @param {string} value */
function setAttribute(element, name, value) {
  // The content security policy forbids the style attribute, but not the style object.
  if (name === "style") /** @type {HTMLElement} */ (element).style.cssText = value;
  else element.setAttribute(name, value);
}

/**
 * Makes the children of `shown` equal to those of `wanted`. Unchanged nodes stay, and so do the focus and the selection.
 * @param {Element} shown @param {Element} wanted
 */
export function patch(shown, wanted) {
  const [before, after] = [[...shown.childNodes], [...wanted.childNodes]];
  before.slice(after.length).forEach((node) => node.remove());
  after.forEach((node, index) => {
    const old = before[index];
    if (!old) shown.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (old instanceof Element && node instanceof Element) {
      old.getAttributeNames().forEach((name) => node.hasAttribute(name) || old.removeAttribute(name));
      for (const { name, value } of node.attributes) {
        if (old.getAttribute(name) !== value) setAttribute(old, name, value);
      }
      if (old instanceof HTMLButtonElement) clickHandlers.set(old, clickHandlers.get(node));
      patch(old, node);
    } else if (old.nodeValue !== node.nodeValue) old.nodeValue = node.nodeValue;
  });
}
