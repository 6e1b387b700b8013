// Writes the command that does the same as a change, for a POSIX shell.
import { visible } from "../words.js";

function quoted(text) {
  if (/^[\w@%+=:,./-]+$/.test(text)) return text;
  if (visible(text) === text) return `'${text.replaceAll("'", "'\\''")}'`;
  const bytes = (c) => [...new TextEncoder().encode(c)].map((byte) => `\\x${byte.toString(16).padStart(2, "0")}`).join("");
  return `$'${[...text].map((c) => (visible(c) !== c ? bytes(c) : c.replace(/['\\]/, "\\$&"))).join("")}'`;
}

function option([flag, value]) {
  if (Array.isArray(value)) return value.flatMap((one) => option([flag, one]));
  if (value === true) return [flag];
  if (value === undefined || value === false) return [];
  return [flag + (String(value).startsWith("-") ? "=" : " ") + quoted(String(value))];
}

/** `options` maps a flag to a text, to a list of them, or to whether it is given. Undefined arguments and options are left out. */
export function command(name, args, options = {}) {
  const given = args.filter((one) => one !== undefined);
  const flags = Object.entries(options).flatMap(option);
  const words = given.some((one) => one.startsWith("-")) ? [...flags, "--", ...given.map(quoted)] : [...given.map(quoted), ...flags];
  return ["spillway", name, ...words].join(" ");
}

export const wordsOf = ({ destination, tenant, key }) => [destination, tenant, key];
export const pairs = (values) => Object.entries(values).map((pair) => pair.join("="));
