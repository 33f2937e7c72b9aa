// Draws the charts of a page: <figure class="chart" data-url data-series data-unit>.
// The URL returns [[time in s …], [values …], …]. Charts with the same URL share its response.

"use strict";

const REFRESH_MS = 5000;
const HEIGHT = 140;
const SECONDS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600]; // between two labels of the time axis
const plots = new Map();

const UNITS = {
  count: (value) => value.toLocaleString("en", { notation: value < 1e5 ? "standard" : "compact" }),
  time: (value) => {
    for (const [unit, seconds] of [["d", 86400], ["h", 3600], ["m", 60]]) {
      if (value >= seconds) return `${+(value / seconds).toFixed(1)} ${unit}`;
    }
    return `${+value.toFixed(1)} s`;
  },
};

function getColour(name) {
  const probe = document.createElement("i"); // resolves light-dark() for the current theme
  probe.className = name;
  document.body.append(probe);
  const color = getComputedStyle(probe).color;
  probe.remove();
  return color;
}

function formatTime(time, withSeconds) {
  return new Date(time * 1000).toTimeString().slice(0, withSeconds ? 8 : 5);
}

function createPlot(figure, data) {
  const formatValue = UNITS[figure.dataset.unit] ?? UNITS.count;
  const axis = { stroke: getColour("quiet"), grid: { stroke: getColour("chart-grid"), width: 1 }, ticks: { show: false } };
  const steps = figure.dataset.unit === "time" ? { incrs: [1, 5, 10, 30, 60, 300, 600, 1800, 3600, 21600, 86400, 604800] } : {};
  const line = getColour("chart-line");
  return new uPlot({
    width: figure.clientWidth - 24, height: HEIGHT,
    legend: { show: false },
    cursor: { y: false, sync: { key: "time" }, drag: { x: false, y: false } },
    scales: {
      x: { range: (_, first, last) => [Math.min(first, last - 60), last] },
      y: { range: (_, __, largest) => [0, Math.max(1, (largest ?? 0) * 1.1)] },
    },
    axes: [
      { ...axis, size: 26, space: 66, incrs: SECONDS, values: (_, ticks, __, ___, step) => ticks.map((time) => formatTime(time, step < 60)) },
      { ...axis, ...steps, size: 64, values: (_, ticks) => ticks.map(formatValue) },
    ],
    series: [{}, { stroke: line, width: 1.5, fill: getColour("chart-fill"), points: { show: false } }],
    hooks: { setCursor: [(chart) => updateLabel(figure, chart, formatValue)] },
  }, data, figure);
}

// Show the value under the pointer beside the title.
function updateLabel(figure, chart, formatValue) {
  let output = figure.querySelector("output");
  if (!output) {
    output = document.createElement("output");
    figure.querySelector("figcaption").append(output);
  }
  const index = chart.cursor.idx ?? chart.data[0].length - 1;
  const value = chart.data[1][index];
  const time = chart.cursor.idx == null ? "" : ` at ${formatTime(chart.data[0][index], true)}`;
  output.textContent = value == null ? "" : formatValue(value) + time;
}

async function refresh() {
  const figures = [...document.querySelectorAll("figure.chart")];
  for (const figure of plots.keys()) {
    if (!figure.isConnected) { plots.get(figure).destroy(); plots.delete(figure); }
  }
  if (document.hidden) return;
  for (const url of new Set(figures.map((figure) => figure.dataset.url))) {
    const response = await fetch(url).catch(() => null);
    if (!response?.ok) continue; // the page itself reports that the console does not respond
    const data = await response.json();
    for (const figure of figures.filter((candidate) => candidate.dataset.url === url)) {
      const columns = [data[0], data[+figure.dataset.series]];
      if (columns[0].length < 2) continue; // the next refresh shows a line
      if (plots.has(figure)) plots.get(figure).setData(columns);
      else plots.set(figure, createPlot(figure, columns));
      updateLabel(figure, plots.get(figure), UNITS[figure.dataset.unit] ?? UNITS.count);
    }
  }
}

function redraw() {
  for (const chart of plots.values()) chart.destroy();
  plots.clear();
  refresh();
}

async function run() {
  await refresh();
  setTimeout(run, REFRESH_MS);
}

if (document.querySelector("figure.chart")) run();
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redraw);
window.addEventListener("resize", () => {
  for (const [figure, chart] of plots) chart.setSize({ width: figure.clientWidth - 24, height: HEIGHT });
});
