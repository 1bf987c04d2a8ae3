// Signs tokens with another implementation than the scheduler's: node signed_tokens.mjs >signed_tokens.json
import { constants, generateKeyPairSync, sign } from "node:crypto";

const pairs = {
  rsa: generateKeyPairSync("rsa", { modulusLength: 2048 }),
  short: generateKeyPairSync("rsa", { modulusLength: 1024 }),
  p256: generateKeyPairSync("ec", { namedCurve: "P-256" }),
  p384: generateKeyPairSync("ec", { namedCurve: "P-384" }),
  ed: generateKeyPairSync("ed25519"),
};

function token(alg, kid, header = {}) {
  const message = [{ alg, kid, ...header }, { sub: "17" }].map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  const pss = alg.startsWith("PS") ? { padding: constants.RSA_PKCS1_PSS_PADDING, saltLength: constants.RSA_PSS_SALTLEN_DIGEST } : {};
  const key = { key: pairs[kid].privateKey, dsaEncoding: "ieee-p1363", ...pss };
  return `${message}.${sign(alg === "EdDSA" ? null : `sha${alg.slice(2)}`, Buffer.from(message), key).toString("base64url")}`;
}

const keys = Object.entries(pairs).map(([kid, pair]) => ({ kid, ...pair.publicKey.export({ format: "jwk" }) }));
const valid = [
  ...["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"].map((alg) => token(alg, "rsa")),
  token("ES256", "p256"),
  token("ES384", "p384"),
  token("EdDSA", "ed"),
  token("ES256", "p256", { kid: undefined, typ: "JWT" }),
];
const invalid = [
  token("RS256", "short"),
  token("ES256", "p384"),
  ...[{ typ: "at+jwt" }, { cty: "JWT" }, { crit: ["x"], x: 1 }].map((header) => token("EdDSA", "ed", header)),
];
console.log(JSON.stringify({ keys, valid, invalid }, null, 2));
