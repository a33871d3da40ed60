// Progressive enhancement for the web console: live page updates, copy buttons, the point-in-time
// slider, regional plan prices, and protection against submitting a form twice.
"use strict";
const now = document.querySelector("[data-live]");
if (now) {
  const waiting = new Map();
  // A button that is being pressed, or was reached by keyboard, is not taken away: what is new comes when it is left.
  const show = () => {
    for (const [part, text] of waiting) {
      const place = document.getElementById(part);
      if (place.querySelector(":active, :focus-visible")) continue;
      place.innerHTML = text;
      waiting.delete(part);
    }
  };
  for (const end of ["focusout", "pointerup"]) document.addEventListener(end, () => setTimeout(show));
  let source;
  // Browsers open six connections to a host, for all tabs together: those that nobody sees hold none.
  const follow = () => {
    source?.close();
    if (document.hidden) return;
    source = new EventSource(now.dataset.live);
    for (const part of ["now", "events", "charts"]) {
      source.addEventListener(part, (message) => { waiting.set(part, message.data); show(); });
    }
    source.addEventListener("reload", () => { source.close(); location.reload(); });
    source.addEventListener("gone", () => { source.close(); location.href = "/"; });
  };
  document.addEventListener("visibilitychange", follow);
  // To be loaded anew would break off the way to the page that a form leads to.
  document.addEventListener("submit", () => source?.close());
  follow();
}
document.addEventListener("submit", (submit) => {
  const form = submit.target;
  if (form.dataset.sent) submit.preventDefault();
  form.dataset.sent = "yes";
  setTimeout(() => { delete form.dataset.sent; }, 2000);
});
document.addEventListener("click", (click) => {
  const button = click.target.closest("[data-copy]");
  if (!button) return;
  navigator.clipboard.writeText(button.dataset.copy).then(() => {
    button.textContent = "Copied";
    setTimeout(() => { button.textContent = "Copy"; }, 1500);
  });
});
document.addEventListener("input", (input) => {
  const slider = input.target.closest("[data-moment]");
  if (!slider) return;
  const time = new Date(slider.value * 1000).toISOString().replace(".000", "");
  document.getElementById(slider.dataset.moment).value = time;
});
const place = document.getElementById("place");
if (place) {
  // A plan's own price is the first; those of places that have another one follow.
  const price = () => {
    for (const plan of document.querySelectorAll(".plan")) {
      const all = [...plan.querySelectorAll(".price")];
      const there = all.find((one) => one.dataset.place === place.value) ?? all[0];
      for (const one of all) one.hidden = one !== there;
    }
  };
  place.addEventListener("change", price);
  price();
}
