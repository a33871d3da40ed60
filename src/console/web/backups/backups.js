// Progressive enhancement for the Backups tab: the slider along the timeline, the browser's own
// time zone, and refreshing the timeline and the list of backups. The forms work without it.
"use strict";
(() => {
  const REFRESH_MS = 5000;
  const ALTERNATIVES = ["state", "at", "time", "index"];
  const forms = [...document.querySelectorAll(".point-form")].filter((form) => form.elements.at);
  const slider = document.getElementById("point-position");
  const range = () => document.querySelector(".timeline")?.dataset;

  // The value of a datetime-local input that shows `ms` in `zone`.
  const wallClock = (ms, zone) => {
    const offset = /^UTC(?:([+-])(\d\d):(\d\d))?$/.exec(zone);
    if (!offset) return new Date(ms).toLocaleString("sv", { timeZone: zone }).replace(" ", "T");
    const [, sign, hours = 0, minutes = 0] = offset;
    const shift = (sign === "-" ? -1 : 1) * (hours * 60 + Number(minutes)) * 60000;
    return new Date(ms + shift).toISOString().slice(0, 19);
  };

  // The time that the slider chose, until the user edits a form.
  const slid = new Map();
  const keepOnly = (form, kept) => {
    for (const name of ALTERNATIVES) {
      // A service with shards has no field for a log index.
      const field = form.elements[name];
      if (field && name !== kept) field.value = "";
    }
  };
  const showSlid = (form) => {
    const ms = slid.get(form);
    if (ms !== undefined) form.elements.at.value = wallClock(ms, form.elements.zone.value);
  };

  const ownZone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  for (const form of forms) {
    const zones = form.elements.zone;
    const names = [...zones.options].map((option) => option.value);
    // A console that lists no named zone cannot resolve one.
    const isResolvable = ownZone?.includes("/") && names.some((name) => name.includes("/"));
    if (isResolvable && !names.includes(ownZone)) zones.add(new Option(ownZone, ownZone), 1);
    zones.addEventListener("change", () => showSlid(form));
    form.addEventListener("input", ({ target }) => {
      if (!ALTERNATIVES.includes(target.name)) return;
      slid.delete(form);
      keepOnly(form, target.name);
    });
  }

  slider?.addEventListener("input", () => {
    const { start, end, from, to } = range();
    const position = Number(start) + ((end - start) * slider.value) / slider.max;
    const ms = Math.min(Math.max(position, from), to);
    slider.setAttribute("aria-valuetext", `${wallClock(ms, "UTC").replace("T", " ")} UTC`);
    for (const form of forms) {
      slid.set(form, ms);
      keepOnly(form, "at");
      showSlid(form);
    }
  });
  const showSlider = () => {
    if (slider) slider.parentElement.hidden = !range();
  };
  showSlider();

  // A request that overlapped a form's redirect could take its result message.
  const leaving = new AbortController();
  document.addEventListener("submit", () => leaving.abort());
  const refresh = async () => {
    const page = document.querySelector(".tabs [aria-current]").href;
    const response = await fetch(page, { signal: leaving.signal });
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
    for (const part of document.querySelectorAll("[data-refresh]")) {
      const next = fresh.getElementById(part.id);
      const isInUse = part.contains(document.activeElement) || !getSelection().isCollapsed;
      if (next && !isInUse && next.innerHTML !== part.innerHTML) {
        part.replaceChildren(...next.childNodes);
      }
    }
    showSlider();
  };
  const keepRefreshing = async () => {
    // The shared script reports a console that cannot be reached.
    if (!document.hidden) await refresh().catch(() => {});
    setTimeout(keepRefreshing, REFRESH_MS);
  };
  setTimeout(keepRefreshing, REFRESH_MS);
})();
