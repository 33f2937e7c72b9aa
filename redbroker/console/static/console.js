// Keys, copy buttons and notices. Everything important also works without this file.

"use strict";

const HOME = document.querySelector(".brand").pathname;  // not / behind a proxy with a path
const PAGES = { o: "", s: "services", t: "topics", g: "groups", q: "queues", d: "dead-letters" };
let pendingKey = "";  // "g", if that was the last key

document.addEventListener("keydown", (event) => {
  const typing = event.target.closest("input, select, textarea, dialog");
  if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
  const previousKey = pendingKey;
  pendingKey = "";
  if (previousKey === "g" && event.key in PAGES) location.href = HOME + PAGES[event.key];
  else if (event.key === "g") pendingKey = "g";
  else if (event.key === "/") focusField(event, "main input[type=search]", ".find input");
  else if (event.key === "f") focusField(event, ".find input");
  else if (event.key === "j" || event.key === "k") moveFocus(event.key === "j" ? 1 : -1);
  else if (event.key === "?") document.getElementById("keys").showModal();
});

function focusField(event, ...selectors) {  // the first that finds a field
  const field = selectors.map((selector) => document.querySelector(selector)).find(Boolean);
  if (!field) return;
  event.preventDefault();  // the key must not be typed into the field
  field.focus();
  field.select();
}

// Focus the first link of the next or previous table row, or the button that opens it in place.
function moveFocus(step) {
  const links = [...document.querySelectorAll("main tbody tr")].map((row) => row.querySelector("a, [aria-expanded]")).filter(Boolean);
  const row = document.activeElement.closest("tr");
  const currentIndex = links.findIndex((link) => link.closest("tr") === row);
  const lastIndex = links.length - 1;
  let nextIndex;
  if (currentIndex < 0) nextIndex = step > 0 ? 0 : lastIndex;
  else nextIndex = Math.min(Math.max(currentIndex + step, 0), lastIndex);
  links[nextIndex]?.focus();
}

// <button data-copy="ID"> copies the text of the element with this id. If that is cut, `data-url` has all of it.
document.addEventListener("click", async (event) => {
  const button = event.target.closest("[data-copy]");
  if (!button) return;
  try {  // Safari allows no wait between the click and this call, so it gets a promise
    await navigator.clipboard.write([new ClipboardItem({ "text/plain": loadText(button) })]);
    showNotice("Copied.", "good");
  } catch {  // without HTTPS, browsers allow it only on this machine
    if (button.dataset.url) showNotice("Nothing was copied. Use the download instead.");
    else showNotice("The browser does not allow copying on this page. Select the text instead.");
  }
});

async function loadText({ dataset }) {
  const type = "text/plain";
  if (!dataset.url) return new Blob([document.getElementById(dataset.copy).textContent], { type });
  const response = await fetch(dataset.url);
  if (!response.ok) throw new Error(response.statusText);
  return new Blob([await response.text()], { type });
}

// A part of a page can come from another page, whose title htmx would take over.
document.addEventListener("htmx:after:swap", (event) => { event.detail.ctx.title = null; });

// If a part of a page cannot be renewed, keep the old one and say so.
document.addEventListener("htmx:before:swap", (event) => {
  const { response, target } = event.detail.ctx;
  if (response?.status >= 400 && target?.id) {
    event.preventDefault();
    showNotice("This page is not renewed, because the console cannot read the data.");
  }
});
document.addEventListener("htmx:error", () => showNotice("This page is not renewed, because the console does not respond."));

// What the user has unfolded stays so when the page is renewed.
htmx.config.morphIgnore.push("open");

let noticeTimer;

function showNotice(sentence, kind = "bad") {
  const container = document.getElementById("notices");
  const element = document.createElement("p");
  element.className = `notice ${kind}`;
  element.textContent = sentence;
  container.replaceChildren(element);
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => container.replaceChildren(), 6000);
}

// Times in the time zone of the browser.
function localize(root) {
  for (const time of root.querySelectorAll("time[datetime]")) {
    const moment = new Date(time.dateTime);
    if (isNaN(moment)) continue;
    if ("since" in time.dataset) time.title = formatLocalTime(moment);  // its text is "3 s ago"
    if (time.title) continue;
    time.title = `${time.textContent} UTC`;
    time.textContent = formatLocalTime(moment);
  }
}
function formatLocalTime(moment) {
  return new Date(moment - moment.getTimezoneOffset() * 60_000).toISOString().slice(0, -1).replace("T", " ");
}
localize(document);
document.addEventListener("htmx:after:swap", () => localize(document));

// Forms of lists: no empty parameters, and times with the time zone of the browser.
for (const form of document.querySelectorAll("form[data-times]")) {
  for (const field of form.querySelectorAll("[data-time]")) {
    const moment = new Date(field.dataset.time);
    if (field.dataset.time && !isNaN(moment)) field.value = formatLocalTime(moment).slice(0, 19).replace(" ", "T");
  }
  form.addEventListener("formdata", ({ formData }) => {
    const start = formData.get("from");
    const by = formData.get("by");
    for (const [name, value] of [...formData]) {
      const isHidden = (["time", "offset"].includes(name) && name !== start) || (name === "field" && by !== name);
      if (!value || isHidden) formData.delete(name);
      else if (form.elements[name].type === "datetime-local") formData.set(name, new Date(value).toISOString());
    }
  });
}

// A field for a position: `2026-01-31 12:00`, also after @, is sent with its time zone.
for (const field of document.querySelectorAll("[data-moment]")) {
  const [, atSign, stored] = field.value.match(/^(@?)(\d{4}-.*Z)$/) ?? [];
  if (stored) field.value = atSign + formatLocalTime(new Date(stored)).slice(0, 19);
  field.form.addEventListener("formdata", ({ formData }) => {
    const [, atSign, typed] = field.value.match(/^(@?)(\d{4}-\d\d-\d\d(?:[ T][\d:.]+)?)$/) ?? [];
    const moment = new Date(typed?.length === 10 ? `${typed}T00:00` : typed?.replace(" ", "T"));  // a date alone would be UTC
    if (!isNaN(moment)) formData.set(field.name, atSign + moment.toISOString());
  });
}

// <button data-stop="ID"> stops a search or a live view. A click on the link with this id continues it.
document.addEventListener("click", ({ target }) => {
  const stop = target.closest("[data-stop]");
  if (stop) {
    stop.dataset.stopped = "";
    htmx.trigger(document.getElementById(stop.dataset.stop), "htmx:abort");
  } else if (target.id) {
    document.querySelector(`[data-stop="${CSS.escape(target.id)}"]`)?.removeAttribute("data-stopped");
  }
}, true);
document.addEventListener("htmx:config:request", (event) => {  // the click may come between two requests
  const { id } = event.detail.ctx.sourceElement;
  if (id && document.querySelector(`[data-stop="${CSS.escape(id)}"][data-stopped]`)) event.preventDefault();
});

// Back cannot open the response to a form again, nor a question that was answered: <form data-question>.
// So in the browser's history, both get the address of the page before them.
function takePreviousAddress() {
  if (document.referrer.startsWith(`${location.origin}/`)) history.replaceState(null, "", document.referrer);
}
if ("posted" in document.body.dataset) takePreviousAddress();
document.addEventListener("submit", ({ target }) => {
  if ("question" in target.dataset) takePreviousAddress();
});

// A double click sends a form once.
document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.method !== "post") return;
  if (form.dataset.sent) event.preventDefault();
  form.dataset.sent = "1";
  setTimeout(() => delete form.dataset.sent, 1000);
}, true);
