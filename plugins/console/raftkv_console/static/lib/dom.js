// Builds elements. Strings always become text, so nothing that users stored can turn into markup.

const SVG = "http://www.w3.org/2000/svg";

function present(children) {
  return children.flat(Number.POSITIVE_INFINITY).filter((child) => child);
}

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== false && value !== undefined) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...present(children));
  return element;
}

/**
 * Creates an HTML element. Children are nodes, strings or arrays of them; falsy children are skipped. `on…`
 * attributes become event listeners.
 */
export function el(tag, attributes = {}, ...children) {
  return build(document.createElement(tag), attributes, children);
}

export function svg(tag, attributes = {}, ...children) {
  return build(document.createElementNS(SVG, tag), attributes, children);
}

export function fill(parent, ...children) {
  parent.replaceChildren(...present(children));
}

/** Like `fill`, but reuses unchanged DOM nodes, which preserves the focus and the text selection. */
export function update(parent, ...children) {
  const label = parent.contains(document.activeElement) && document.activeElement.ariaLabel;
  merge(parent, el("div", {}, children));
  if (label && !parent.contains(document.activeElement)) {
    [...parent.querySelectorAll("[aria-label]")].find((each) => each.ariaLabel === label)?.focus();
  }
}

function merge(parent, wanted) {
  const [olds, news] = [[...parent.childNodes], [...wanted.childNodes]];
  news.forEach((node, index) => {
    const old = olds[index];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (old.nodeName !== "BUTTON" && old.cloneNode().isEqualNode(node.cloneNode())) merge(old, node);
    else old.replaceWith(node);
  });
  for (const old of olds.slice(news.length)) old.remove();
}
