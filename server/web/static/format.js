const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

export function bytes(n) {
  let unit = 0;
  for (; n >= 1024 && unit < UNITS.length - 1; unit++) n /= 1024;
  return `${n.toFixed(unit > 0 && n < 10 ? 1 : 0)} ${UNITS[unit]}`;
}

export const rate = (n) => `${bytes(n)}/s`;
export const count = (n) => Math.round(n).toLocaleString("en-US");
export const percent = (part, total) => (total ? `${Math.round((100 * part) / total)}%` : "–");
export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
export const clock = (unixMs) => new Date(unixMs).toLocaleTimeString("en-GB");

export function ago(ms) {
  const seconds = ms / 1000;
  if (seconds < 120) return `${count(seconds)} s ago`;
  return seconds < 7200 ? `${count(seconds / 60)} min ago` : `${count(seconds / 3600)} h ago`;
}
