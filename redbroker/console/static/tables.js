// A table that is wider than its container is folded: each row becomes a few lines, and each value has the name of its
// column. So no column is out of sight on a phone. Templates need nothing for it but a <thead>.

"use strict";

function foldTables() {
  const main = document.querySelector("main");
  const tables = [...main.querySelectorAll("table")];
  main.style.minHeight = `${main.offsetHeight}px`;  // a page that is shorter for a moment would scroll up
  for (const table of tables) delete table.dataset.folded;
  for (const table of tables.filter(isTooWide)) fold(table);
  main.style.minHeight = "";
}

function isTooWide(table) {
  const container = table.parentElement;
  const { paddingLeft, paddingRight } = getComputedStyle(container);
  return table.offsetWidth > container.clientWidth - parseFloat(paddingLeft) - parseFloat(paddingRight) + 1;
}

function fold(table) {
  const names = [...table.tHead?.rows[0].cells ?? []].flatMap((cell) => Array(cell.colSpan).fill(cell.textContent.trim()));
  table.dataset.folded = "";
  for (const row of table.querySelectorAll(":scope > tbody > tr")) {
    let column = 0;
    for (const cell of row.cells) {
      const isEmpty = !cell.childElementCount && !cell.textContent.trim();
      cell.dataset.foldedName = cell.colSpan > 1 || isEmpty ? "" : names[column] ?? "";
      cell.toggleAttribute("data-folded-empty", isEmpty);
      column += cell.colSpan;
    }
  }
}

htmx.config.morphIgnore.push("data-folded");  // and all attributes that begin so
foldTables();
// The browser has scrolled to this field before the tables above it became longer.
document.querySelector("[autofocus]")?.scrollIntoView({ block: "center" });
document.addEventListener("htmx:after:swap", foldTables);
document.addEventListener("toggle", foldTables, true);  // of <details>
window.addEventListener("resize", foldTables);
