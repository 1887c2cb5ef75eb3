/** Masks the secrets that URLs hold, in the errors that are stored with a task. `tq/model/masked_urls.py` has the rules. */

const WORD = /^[^\s"]*/;
const AUTHORITY = /^[^/?#]*/;
const WEB_PORT = /^[^:]*:\d{1,5}(?:\/|\?[^@]*=)/;
const OTHER_PORT = /^[^:]*:\d{1,5}[/?;][^@]*=/;
const HOST_AND_PROPERTY = /^[\w.-]+(?::\d{1,5})?;\w+=/;
const HOST_AND_PATH =
  /^[\w.:[\]-]+(?:\/.*\/$|\/$|[/?;].*=)|^(?:localhost|[\w-]+[.:][\w.:-]+|\[[\w:.]+\][:\d]*)\//;
const WITH_SPACES =
  /^(?:[^\s"/?#:@[]+:(?!\d*(?:[\s/?]|[^\w\s]+\s))[^\s"@]+(?: [^\s"@]+){0,3} [^\s"@]*|[^\s"/?#:@]+ [^\s"/?#:@]+:[^\s"@]+)(?=@)/;
const QUERY_VALUE = /([?&#][^\s"<>?&#=]*=)[^\s"<>&#]*[^\s"<>&#)\]}',.:;]/g;
const PROPERTY =
  /(; ?(?:\w{0,30}(?:password|passwd|pwd|secret|token|key|signature|sessionid)|user(?: ?id|name)?|uid)=)(?:\{[^{}\n]*\}|[^\s";]*[^\s";)\]',.])/gi;

/** Mask the user's name, the password and the query's values of each URL or path, in linear time. */
export function maskUrls(text: string): string {
  const parts = text.split("://");
  const masked = parts.map((part, index) => (index ? withoutUser(parts[index - 1] ?? "", part) : part));
  return masked.join("://").split("\n").map(withoutValues).join("\n").replace(PROPERTY, "$1***");
}

function withoutUser(before: string, rest: string): string {
  const word = WORD.exec(rest)?.[0] ?? "";
  if (!word.includes("@")) return rest.replace(WITH_SPACES, "***");
  if (HOST_AND_PROPERTY.test(word)) return rest;
  const authority = AUTHORITY.exec(word)?.[0] ?? "";
  if (!authority.includes("@")) {
    const port = /(http|ws)s?$/i.test(before.slice(-5)) ? WEB_PORT : OTHER_PORT;
    if (!authority.includes(":") || word.startsWith("[") || port.test(word)) return rest;
  }
  const [user = "", ...others] = word.split("@").slice(0, -1);
  let end = user.length;
  for (const other of others) {
    if (HOST_AND_PATH.test(other)) break;
    end += 1 + other.length;
  }
  return `***${rest.slice(end)}`;
}

function withoutValues(line: string): string {
  const start = line.indexOf("/");
  return start < 0 ? line : line.slice(0, start) + line.slice(start).replace(QUERY_VALUE, "$1***");
}
