/** Masks the secrets that URLs hold, in the errors that are stored with a task. `tq/model/masked_urls.py` has the rules. */

const PASSWORD =
  /^(?:([^\s/:@?#["]{0,19}:)|[^\s/:@?#["]{20,}:)(?:[^\s/?#"]+(?=@)|(?!\d*[/?#])[^\s@"]+(?=@))|^[^\s/?#"]+(?=@)/;
const WORD = /[^\s"<>]+/g;
const VALUE = /=[^&#]*[^&#)\]}',.:;]/g;

/** Mask the password or token and the query's values of each URL or path in a text, in linear time. */
export function maskUrls(text: string): string {
  const parts = text.split("://").map((part, index) => (index ? part.replace(PASSWORD, "$1***") : part));
  return parts.join("://").replace(WORD, withoutValues);
}

function withoutValues(word: string): string {
  const start = word.indexOf("?");
  if (start < 0 || !word.slice(0, start).includes("/")) return word;
  return word.slice(0, start) + word.slice(start).replace(VALUE, "=***");
}
