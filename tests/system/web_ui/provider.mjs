// Runs an issuer for people at the printed URL, and one for CI jobs below /ci. Writes their CA to DIR/ca.pem.
//
//   provider.mjs MODULES DIR MASTER...
//
// Every password is right, and only `ann` is in the group. She confirms each device code after the first poll. For tests:
//
//   /test/jwt?CLAIM=VALUE   the JWT of a job
//   /test/rotate            replaces the key for jobs
//   /test/hang              leaves all further requests of Mesarch without an answer
//   /test/hanging           the number of those requests
import { execFileSync } from "node:child_process";
import { generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";

const [modules, dir, ...masters] = process.argv.slice(2);
const SCOPE = "openid email groups";
// Standard output has only the URL.
console.info = console.error;
const { default: Provider } = await import(createRequire(`${modules}/`).resolve("oidc-provider"));

function certify(name, ...flags) {
  const key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", `${name}.key`];
  execFileSync("openssl", ["req", "-x509", ...key, "-subj", `/CN=${name}`, "-out", `${name}.pem`, ...flags], { cwd: dir, stdio: "pipe" });
  return { key: readFileSync(`${dir}/${name}.key`), cert: readFileSync(`${dir}/${name}.pem`) };
}
certify("ca");
const extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"];
const server = createServer(certify("provider", "-CA", "ca.pem", "-CAkey", "ca.key", ...extensions));
await once(server.listen(0, "127.0.0.1"), "listening");
const url = `https://127.0.0.1:${server.address().port}`;

const provider = new Provider(url, {
  clients: [{
    client_id: "mesarch",
    token_endpoint_auth_method: "none",
    grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
    redirect_uris: masters.map(master => `https://${master}/ui/sign-in/corp/callback`),
  }],
  features: { deviceFlow: { enabled: true } },
  claims: { email: ["email", "email_verified"], groups: ["groups"] },
  // Otherwise only the endpoint `userinfo` has these claims.
  conformIdTokenClaims: false,
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.org`, email_verified: true, groups: sub === "ann" ? ["shop-developers"] : [] }),
  }),
});
provider.on("grant.error", async (context, error) => {
  if (error.error !== "authorization_pending") return;
  const grant = new provider.Grant({ accountId: "ann", clientId: "mesarch" });
  grant.addOIDCScope(SCOPE);
  const code = await provider.DeviceCode.find(context.oidc.params.device_code);
  await Object.assign(code, { accountId: "ann", scope: code.params.scope, grantId: await grant.save() }).save();
});

const newKey = () => ({ kid: randomUUID(), ...generateKeyPairSync("ec", { namedCurve: "P-256" }) });
let jobKey = newKey();
let hanging;

function jwtOfJob(query) {
  const encode = json => Buffer.from(JSON.stringify(json)).toString("base64url");
  const claims = {
    iss: `${url}/ci`, aud: "mesarch-prod", sub: "project_path:acme/shop:ref_type:branch:ref:main", exp: Math.floor(Date.now() / 1000) + 600,
    project_path: "acme/shop", ref: "main", ref_type: "branch", ...Object.fromEntries(query),
  };
  const message = `${encode({ alg: "ES256", kid: jobKey.kid })}.${encode(claims)}`;
  return `${message}.${sign("sha256", Buffer.from(message), { key: jobKey.privateKey, dsaEncoding: "ieee-p1363" }).toString("base64url")}`;
}

const routes = {
  "/ci/.well-known/openid-configuration": () => JSON.stringify({ issuer: `${url}/ci`, jwks_uri: `${url}/ci/keys` }),
  "/ci/keys": () => JSON.stringify({ keys: [{ kid: jobKey.kid, ...jobKey.publicKey.export({ format: "jwk" }) }] }),
  "/test/jwt": jwtOfJob,
  "/test/rotate": () => void (jobKey = newKey()),
  "/test/hang": () => void (hanging = 0),
  "/test/hanging": () => String(hanging),
};
const serveProvider = provider.callback();
server.on("request", (request, response) => {
  const { pathname, searchParams } = new URL(request.url, url);
  if (hanging !== undefined && !pathname.startsWith("/test/")) hanging += 1;
  else if (pathname in routes) response.end(routes[pathname](searchParams));
  else serveProvider(request, response);
});
console.log(url);
