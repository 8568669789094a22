// Guesses from names which values a list should not show to somebody who looks over a shoulder.

const NAMES =
  /secret|passw(or)?d|passphrase|credential|token|(api|private|access|signing|encryption)[-_.]?key|(?<![a-z])(pass|pwd|dsn)(?![a-z])/i;
const URL_WITH_PASSWORD = /:\/\/[^\s/:@]*:[^\s/@]+@/;
const MEMBER = /[\w.-]{1,64}(?="?\s?[:=])/g;
const LOOKED_AT_CHARACTERS = 4096;

/** Names inside the value count too, as in JSON or a `.env` file. */
export function looksSecret(key, value) {
  const start = (value ?? "").slice(0, LOOKED_AT_CHARACTERS);
  return [key, ...(start.match(MEMBER) ?? [])].some((name) => NAMES.test(name)) || URL_WITH_PASSWORD.test(start);
}
