// Guesses which values are secrets, so that lists can mask them from onlookers.

const NAMES =
  /secret|passw(or)?d|passphrase|credential|token|(api|private|access|signing|encryption)[-_./: ]?key|(?<![a-z])(pass|pwd|dsn)(?![a-z])/i;
const URL_WITH_PASSWORD = /:\/\/[^\s/:@]*:[^\s/@]+@/;
const OWN_TOKEN = /rkv_[0-9a-f]{8}/;
// Matches field names: before `:` or `=`, in an XML tag, or as in `<add key="password" value="…"/>`.
const MEMBER = /[\w./-]{1,64}(?=\\?["']?\s{0,64}[:=])|<[\w.:-]{1,64}|(?<=\b(?:key|name)=["'])[^"']{1,64}/g;
const LOOKED_AT_CHARACTERS = 4096;

/** Whether the key or a field name in the value suggests a secret, or the value has a token or a URL's password. */
export function looksSecret(key, value) {
  const start = (value ?? "").slice(0, LOOKED_AT_CHARACTERS);
  const names = [key, ...(start.match(MEMBER) ?? [])];
  return names.some((name) => NAMES.test(name)) || URL_WITH_PASSWORD.test(start) || OWN_TOKEN.test(start);
}
