// Guesses from names which values a list should not show to somebody who looks over a shoulder.

const NAMES =
  /secret|passw(or)?d|passphrase|credential|token|(api|private|access|signing|encryption)[-_./: ]?key|(?<![a-z])(pass|pwd|dsn)(?![a-z])/i;
const URL_WITH_PASSWORD = /:\/\/[^\s/:@]*:[^\s/@]+@/;
const OWN_TOKEN = /rkv_[0-9a-f]{8}/;
// A name before `:` or `=`, that of an XML element, or one as in `<add key="password" value="…"/>`.
const MEMBER = /[\w./-]{1,64}(?=\\?["']?\s{0,64}[:=])|<[\w.:-]{1,64}|(?<=\b(?:key|name)=["'])[^"']{1,64}/g;
const LOOKED_AT_CHARACTERS = 4096;

/** Names inside the value count too, as in JSON, XML or a `.env` file. */
export function looksSecret(key, value) {
  const start = (value ?? "").slice(0, LOOKED_AT_CHARACTERS);
  const names = [key, ...(start.match(MEMBER) ?? [])];
  return names.some((name) => NAMES.test(name)) || URL_WITH_PASSWORD.test(start) || OWN_TOKEN.test(start);
}
