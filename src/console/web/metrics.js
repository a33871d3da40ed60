// The Metrics tab: one cursor for all charts, moved by mouse, touch or keyboard, and periodic
// refreshes. The server formats every value; this script only chooses which ones are shown.
"use strict";
(() => {
  const root = () => document.getElementById("metrics");
  const start = () => Number(root().dataset.start);
  const step = Number(root().dataset.step);
  const REFRESH_MS = step < 60_000 ? 5_000 : 60_000;
  const DAY_FORMAT = { month: "short", day: "numeric", timeZone: "UTC" };
  const KEY_STEPS = {
    ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1,
    PageDown: -12, PageUp: 12, Home: -Infinity, End: Infinity,
  };
  // The start time of the point under the cursor, which stays the same across a refresh.
  let selected = null;

  const plotOf = (event) => event.target.closest?.(".plot");
  const pointsOf = (plot) => Number(plot.getAttribute("aria-valuemax")) + 1;
  const clamp = (plot, index) => Math.max(0, Math.min(pointsOf(plot) - 1, index));
  const indexOf = (plot) =>
    selected === null ? Number(plot.dataset.latest) : clamp(plot, (selected - start()) / step);

  function describe(index) {
    if (selected === null) return "Latest";
    const at = start() + index * step;
    const date = new Date(at);
    const day = date.toLocaleDateString("en-US", DAY_FORMAT);
    const time = `${date.toISOString().slice(11, step < 60_000 ? 19 : 16)} UTC`;
    const changes = [...root().querySelectorAll("[data-at]")];
    const change = changes.find(({ dataset }) => dataset.at >= at && dataset.at < at + step);
    return change ? `${time}, ${change.dataset.event}` : `${day}, ${time}`;
  }

  function show() {
    for (const chart of root().querySelectorAll(".chart")) {
      const plot = chart.querySelector(".plot");
      const index = indexOf(plot);
      const when = describe(index);
      chart.querySelector(".when").textContent = when;
      const values = [...chart.querySelectorAll(".value")].map((value) => {
        value.textContent = value.dataset.values.split("|")[index] || "no data";
        return value.parentElement.textContent;
      });
      plot.setAttribute("aria-valuenow", index);
      plot.setAttribute("aria-valuetext", `${when}: ${values.join(", ")}`);
      const [left, right] = [Number(plot.dataset.left), Number(plot.dataset.right)];
      const cursor = plot.querySelector(".cursor");
      cursor.hidden = selected === null;
      cursor.style.left = `${100 * (left + ((right - left) * (index + 0.5)) / pointsOf(plot))}%`;
    }
  }

  function select(plot, index) {
    selected = start() + clamp(plot, index) * step;
    show();
  }

  function deselect() {
    if (selected === null) return;
    selected = null;
    show();
  }

  function point(event) {
    const plot = plotOf(event);
    if (!plot) {
      // A resting mouse must not take the cursor away from the keyboard.
      if (!root().querySelector(":focus-visible")) deselect();
      return;
    }
    const box = plot.getBoundingClientRect();
    const [left, right] = [Number(plot.dataset.left), Number(plot.dataset.right)];
    const fraction = ((event.clientX - box.left) / box.width - left) / (right - left);
    select(plot, Math.floor(fraction * pointsOf(plot)));
  }

  document.addEventListener("pointerdown", point);
  document.addEventListener("pointermove", point);
  document.addEventListener("focusin", (event) => {
    const plot = plotOf(event);
    if (plot) select(plot, indexOf(plot));
    else deselect();
  });
  document.addEventListener("keydown", (event) => {
    const plot = plotOf(event);
    if (!plot || event.altKey || event.ctrlKey || event.metaKey) return;
    if (event.key === "Escape") deselect();
    if (!Object.hasOwn(KEY_STEPS, event.key)) return;
    event.preventDefault();
    select(plot, indexOf(plot) + KEY_STEPS[event.key]);
  });

  async function refresh() {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(30_000) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const fresh = page.getElementById("metrics");
    // Replacing the charts would take them away from a key or a finger.
    if (!fresh || root().querySelector(":focus-visible, :active")) return;
    root().replaceWith(fresh);
    show();
  }

  async function keepFresh() {
    // The page's header reports a lost connection, so a failure here only waits for the next try.
    if (!document.hidden) await refresh().catch(() => {});
    setTimeout(keepFresh, REFRESH_MS);
  }

  show();
  setTimeout(keepFresh, REFRESH_MS);
})();
