import { clock, rate, sum } from "./format.js";

const HEIGHT = 190;
const MIN_SAMPLES = 30;
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, i) => 2 ** i);

const themeColor = (name) => () => getComputedStyle(document.body).getPropertyValue(name);

// stackedChart draws the throughput of flows in container and returns a function that updates it.
export function stackedChart(container, flows) {
  const axis = { stroke: themeColor("--muted"), grid: { stroke: themeColor("--line"), width: 1 }, ticks: { show: false } };
  const series = flows.map(({ label, color }, i) => ({
    label,
    fill: color,
    width: 0,
    points: { show: false },
    // The legend shows the flow's own value, at the cursor or else at the latest sample.
    value: ({ data }, _value, _series, at) =>
      rate((data[i + 1].at(at ?? -1) ?? 0) - (i > 0 ? (data[i].at(at ?? -1) ?? 0) : 0)),
  }));
  const options = {
    width: container.clientWidth,
    height: HEIGHT,
    ms: 1,
    series: [{}, ...series],
    bands: flows.slice(1).map((_, i) => ({ series: [i + 2, i + 1] })),
    scales: { y: { range: (_plot, _min, max) => [0, Math.max(1024, 1.1 * max)] } },
    cursor: { y: false, drag: { x: false }, points: { show: false } },
    axes: [
      { ...axis, size: 26, space: 80, grid: { show: false }, values: (_, ticks) => ticks.map(clock) },
      { ...axis, size: 76, incrs: POWERS_OF_TWO, values: (_, ticks) => ticks.map(rate) },
    ],
  };
  const plot = new uPlot(options, [[], ...flows.map(() => [])], container);
  new ResizeObserver(() => plot.setSize({ width: container.clientWidth, height: HEIGHT })).observe(container);

  return (namespaces, unixMs, intervalMs) => {
    const lengths = namespaces.flatMap((ns) => Object.values(ns.history).map((values) => values.length + 1));
    const ages = [...Array(Math.max(MIN_SAMPLES, ...lengths)).keys()].reverse();
    const data = [ages.map((age) => unixMs - age * intervalMs)];
    let below = ages.map(() => 0);
    for (const { key } of flows) {
      below = ages.map((age, i) => below[i] + sum(namespaces, (ns) => ns.history[key]?.[age]));
      data.push(below);
    }
    plot.setData(data);
    plot.setLegend({ idx: plot.cursor.idx });
  };
}
