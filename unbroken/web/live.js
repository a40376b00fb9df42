"use strict";
// Reloads the page's sections in place, and shows readouts under the pointer. The server renders and escapes everything.
const REFRESH_MS = 1000, TIMEOUT_MS = 10000;
const main = document.querySelector("main");
const [tip, cursor, offline] = ["tip", "cursor", "offline"].map((id) => Object.assign(document.createElement("div"), { id, hidden: true }));
offline.setAttribute("role", "alert");
document.body.append(tip, cursor, offline);

function update(page) {
  document.title = page.title;
  const fresh = [...page.querySelector("main").children], old = [...main.children];
  if (fresh.map((one) => one.id).join() !== old.map((one) => one.id).join()) return main.replaceChildren(...fresh);
  const selection = getSelection();
  old.forEach((section, index) => {
    const isSelected = !selection.isCollapsed && section.contains(selection.anchorNode); // someone is copying a command
    if (!isSelected || section.className !== fresh[index].className) patch(section, fresh[index]);
  });
}

// Replaces only what differs, which keeps the focus and the scroll positions.
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  const children = [...fresh.childNodes];
  if (!old.cloneNode().isEqualNode(fresh.cloneNode()) || old.childNodes.length !== children.length) return old.replaceWith(fresh);
  [...old.childNodes].forEach((child, index) => patch(child, children[index]));
}

async function refresh() {
  try {
    if (document.hidden && Date.now() - refresh.at < 15 * REFRESH_MS) return;
    const response = await fetch(location.origin + location.pathname + location.search, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(response.statusText);
    update(new DOMParser().parseFromString(await response.text(), "text/html"));
    refresh.at = Date.now();
    offline.hidden = true;
  } catch {
    offline.textContent = `The dashboard has not answered since ${new Date(refresh.at).toLocaleTimeString()}. This page is out of date.`;
    offline.hidden = false;
    document.title = "offline";
  } finally {
    setTimeout(refresh, REFRESH_MS);
  }
}
refresh.at = Date.now();
setTimeout(refresh, REFRESH_MS);

function point({ target, clientX, clientY }) {
  const chart = target.closest("[data-readout]");
  let text = target.dataset.tip;
  cursor.hidden = !chart || Boolean(target.closest(".marker"));
  if (!cursor.hidden) {
    const box = chart.getBoundingClientRect(), at = (clientX - box.left) / box.width;
    const nearest = JSON.parse(chart.dataset.readout).reduce((a, b) => (Math.abs(b[0] - at) < Math.abs(a[0] - at) ? b : a));
    Object.assign(cursor.style, { left: `${box.left + nearest[0] * box.width}px`, top: `${box.top}px`, height: `${box.height}px` });
    text = nearest[1];
  }
  tip.hidden = !text;
  if (!text) return;
  tip.textContent = text;
  const left = Math.min(clientX + 14, document.documentElement.clientWidth - tip.offsetWidth - 8);
  Object.assign(tip.style, { left: `${Math.max(8, left)}px`, top: `${clientY - tip.offsetHeight - 12}px` });
}
addEventListener("pointermove", point);
addEventListener("pointerdown", point);
addEventListener("scroll", () => { tip.hidden = cursor.hidden = true; });
