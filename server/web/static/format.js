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
