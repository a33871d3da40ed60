// Progressive enhancement for all pages: live updates, the warning about a lost console, copy
// buttons, password masking, the plan picker, and protection against submitting a form twice.
//
// A live update changes elements in place, so focus, selection, typed text, open sections and a
// revealed password all survive it.
"use strict";
(() => {
  // How long the event stream may be broken before the page says so.
  const RECONNECT_GRACE_MS = 2000;
  // The console sends an event every five seconds. A longer silence means that it is unreachable.
  const SILENCE_MAX_MS = 12000;
  const RETRY_MS = 3000;
  const SECRETS_REFRESH_MS = 5000;

  const all = (selector, within = document) => [...within.querySelectorAll(selector)];
  const setText = (element, text) => {
    if (element.textContent !== text) element.textContent = text;
  };

  // Passwords

  const secretsIn = (page) =>
    new Map(all("[data-secret]", page).map((secret) => [secret.dataset.secret, secret.textContent]));
  // The console records this request as a read of the password.
  const fetchSecrets = async () => {
    const path = document.querySelector("[data-reveal]").form.action;
    const signal = AbortSignal.timeout(SILENCE_MAX_MS);
    const response = await fetch(`${path}?reveal=yes`, { signal });
    const secrets = secretsIn(new DOMParser().parseFromString(await response.text(), "text/html"));
    if (!secrets.size) throw new Error("the console did not send the password");
    return secrets;
  };

  // The secrets by name, while they are shown.
  let revealed = document.querySelector("[name=reveal]")?.value === "no" ? secretsIn() : null;
  const applyMask = (within) => {
    for (const secret of all("[data-secret]", within)) {
      setText(secret, revealed?.get(secret.dataset.secret) ?? secret.dataset.masked);
    }
    for (const button of all("[data-reveal]", within)) {
      setText(button, revealed ? "Hide password" : "Show password");
    }
  };
  document.addEventListener("click", async (click) => {
    const button = click.target.closest("[data-reveal]");
    if (!button) return;
    click.preventDefault();
    try {
      revealed = revealed ? null : await fetchSecrets();
      applyMask(document);
    } catch {
      // The resulting page shows the cause, such as an expired session.
      button.form.submit();
    }
  });
  // Live updates carry no password, so they do not show that it was changed.
  setInterval(async () => {
    if (!revealed || document.hidden) return;
    const current = await fetchSecrets().catch(() => null);
    revealed &&= current;
    applyMask(document);
  }, SECRETS_REFRESH_MS);

  // Copy buttons

  const copySecret = async (name) => {
    const text = fetchSecrets().then((secrets) => secrets.get(name) ?? Promise.reject());
    if (!window.ClipboardItem) return navigator.clipboard.writeText(await text);
    // Safari allows a write only during the click, but accepts its content later.
    const blob = text.then((content) => new Blob([content], { type: "text/plain" }));
    await Promise.all([blob, navigator.clipboard.write([new ClipboardItem({ "text/plain": blob })])]);
  };
  document.addEventListener("click", async (click) => {
    const button = click.target.closest("[data-copy], [data-copy-secret]");
    if (!button) return;
    let result = "Copied";
    try {
      if (button.dataset.copySecret) await copySecret(button.dataset.copySecret);
      else await navigator.clipboard.writeText(button.dataset.copy);
    } catch {
      result = "Copy failed";
    }
    const announcement = document.getElementById("announcement");
    button.textContent = announcement.textContent = result;
    setTimeout(() => {
      button.textContent = "Copy";
      announcement.textContent = "";
    }, 1500);
  });

  // Forms

  // After this, a reload of a form's result requests the page instead of sending the form again.
  history.replaceState(null, "", location.href);

  document.addEventListener("submit", (submit) => {
    const form = submit.target;
    if (form.method !== "post") return;
    if (form.dataset.sent) submit.preventDefault();
    form.dataset.sent = "yes";
    setTimeout(() => delete form.dataset.sent, 2000);
    submit.submitter?.classList.add("busy");
  });
  // A one-line field drops the line breaks of a pasted list, so a comment would swallow the rest.
  document.addEventListener("paste", (paste) => {
    const input = paste.target;
    const text = paste.clipboardData.getData("text");
    const lists = "#allow-list, #restricted-commands, #allowed-subcommands";
    if (!input.matches?.(lists) || !text.includes("\n")) return;
    paste.preventDefault();
    const entries = text.replace(/#.*/g, "").replace(/\s+/g, " ").trim();
    input.setRangeText(entries, input.selectionStart, input.selectionEnd, "end");
  });
  // The back button can restore a page as it was left.
  window.addEventListener("pageshow", () => {
    for (const button of all(".busy")) button.classList.remove("busy");
  });

  // The plan picker

  const picker = document.querySelector(".picker");
  if (picker) {
    let keepsMemory = "keepMemory" in picker.dataset;
    const chosen = (name) => picker.querySelector(`[name=${name}]:checked`);
    const update = () => {
      for (const group of all(".sizes", picker)) {
        const isChosen = group.dataset.tier === chosen("tier")?.value;
        group.classList.toggle("chosen", isChosen);
        if (!isChosen || group.contains(chosen("plan"))) continue;
        const sizes = all("[name=plan]", group);
        const memory = keepsMemory && chosen("plan")?.dataset.memory;
        (sizes.find((size) => size.dataset.memory === memory) ?? sizes[0]).checked = true;
      }
      const place = document.getElementById("place");
      if (!place) return;
      const prefix = `${document.getElementById("cloud").value}/`;
      for (const region of place.options) {
        region.hidden = region.disabled = !region.value.startsWith(prefix);
      }
      if (!place.value.startsWith(prefix)) {
        place.value = [...place.options].find((region) => !region.hidden)?.value;
      }
      for (const part of all("[data-place]")) part.hidden = part.dataset.place !== place.value;
    };
    picker.closest("form").addEventListener("change", (change) => {
      if (change.target.name === "plan") keepsMemory = true;
      update();
    });
    window.addEventListener("pageshow", update);
    update();
  }

  // Live updates

  // Nodes with the same identity are versions of each other. A button's value is part of it, so
  // that a focused button never turns into one with another action.
  const identity = (node) =>
    node instanceof Element
      ? [node.tagName, node.id, node.classList[0], node.getAttribute("value")].join(" ")
      : node.nodeName;

  const morph = (old, fresh) => {
    if (!(old instanceof Element)) {
      if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
      return;
    }
    for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
      const value = fresh.getAttribute(name);
      if (name === "open" || value === old.getAttribute(name)) continue;
      if (value === null) old.removeAttribute(name);
      else old.setAttribute(name, value);
    }
    morphChildren(old, fresh);
  };

  const morphChildren = (parent, fresh) => {
    let next = parent.firstChild;
    const removeUpTo = (end) => {
      while (next !== end) {
        const gone = next;
        next = next.nextSibling;
        gone.remove();
      }
    };
    for (const child of [...fresh.childNodes]) {
      const wanted = identity(child);
      let match = next;
      while (match && identity(match) !== wanted) match = match.nextSibling;
      if (match) {
        removeUpTo(match);
        next = match.nextSibling;
        morph(match, child);
      } else {
        parent.insertBefore(child, next);
      }
    }
    removeUpTo(null);
  };

  const live = document.querySelector("[data-live]");
  if (!live) return;
  const offline = document.getElementById("offline");
  let source, silence, grace, retry;
  // Reloading while a form is being submitted would cancel the navigation to its result.
  let isLeaving = false;

  const markOffline = () => {
    offline.hidden = false;
    document.body.classList.add("stale");
    for (const badge of all("[data-status]")) {
      badge.className = "badge";
      badge.textContent = "unknown";
    }
  };
  const markOnline = () => {
    clearTimeout(grace);
    grace = undefined;
    offline.hidden = true;
    document.body.classList.remove("stale");
    watchSilence();
  };
  const watchSilence = () => {
    clearTimeout(silence);
    silence = setTimeout(() => {
      markOffline();
      follow();
    }, SILENCE_MAX_MS);
  };
  const disconnect = () => {
    source?.close();
    clearTimeout(silence);
    clearTimeout(retry);
  };

  // Each new stream starts with all parts, which restores whatever markOffline changed.
  const follow = () => {
    disconnect();
    // Browsers open six connections per host for all tabs together, so hidden tabs use none.
    if (document.hidden) return;
    source = new EventSource(live.dataset.live);
    watchSilence();
    for (const part of all("[data-part]")) {
      source.addEventListener(part.id, (message) => {
        const template = document.createElement("template");
        template.innerHTML = message.data;
        applyMask(template.content);
        morphChildren(part, template.content);
        markOnline();
      });
    }
    source.addEventListener("ping", markOnline);
    const leave = (navigate) => () => {
      disconnect();
      if (!isLeaving) navigate();
    };
    // Not location.reload(), which would repeat the POST of a refused form.
    source.addEventListener("reload", leave(() => location.replace(location.pathname)));
    source.addEventListener("gone", leave(() => location.assign("/")));
    source.addEventListener("error", () => {
      disconnect();
      grace ??= setTimeout(markOffline, RECONNECT_GRACE_MS);
      retry = setTimeout(follow, offline.hidden ? RECONNECT_GRACE_MS / 4 : RETRY_MS);
    });
  };
  document.addEventListener("visibilitychange", follow);
  document.addEventListener("submit", () => (isLeaving = true));
  window.addEventListener("pageshow", () => (isLeaving = false));
  follow();
})();
