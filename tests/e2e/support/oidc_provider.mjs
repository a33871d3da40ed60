// An OpenID Connect provider for tests, on `oidc-provider`. oidc.py starts it in its own directory.
//
// It reads behavior.json at every request: each user's groups, and the faults to inject. It renders
// its own pages, because the package's development pages load fonts from another host.
import { createPrivateKey, createPublicKey, generateKeyPairSync, sign } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";

const [modules, issuer, redirectUri] = process.argv.slice(2);
const { default: Provider } = await import(`${modules}/oidc-provider/lib/index.js`);

const LIFETIME_S = 3600;
const SIGN_IN_PAGE = `<!doctype html><title>Provider</title><link rel="icon" href="data:,">
<form><label>User <input id="user" name="user"></label><button>Continue</button></form>`;

const behavior = () => JSON.parse(readFileSync("behavior.json"));

// The key passes through PEM, because Node 20 can deadlock when it exports a key object that it has
// just generated.
const newKey = () => {
  const privateKeyEncoding = { type: "pkcs8", format: "pem" };
  const pem = generateKeyPairSync("rsa", { modulusLength: 2048, privateKeyEncoding }).privateKey;
  return { privateKey: createPrivateKey(pem), publicKey: createPublicKey(pem) };
};
const keys = { first: newKey(), second: newKey() };
const jwk = (kid, half) => ({ ...keys[kid][half].export({ format: "jwk" }), kid, use: "sig" });

const provider = new Provider(issuer, {
  clients: [
    {
      client_id: "console",
      client_secret: readFileSync("client-secret", "utf8").trim(),
      redirect_uris: [redirectUri],
      grant_types: ["authorization_code", "refresh_token"],
    },
  ],
  jwks: { keys: [jwk("first", "privateKey")] },
  cookies: { keys: ["test"] },
  pkce: { required: () => true },
  claims: { profile: ["preferred_username"], groups: ["groups"] },
  features: { devInteractions: { enabled: false }, rpInitiatedLogout: { enabled: false } },
  ttl: Object.fromEntries(
    ["AccessToken", "Grant", "IdToken", "Interaction", "RefreshToken", "Session"].map((name) => [
      name,
      LIFETIME_S,
    ]),
  ),
  issueRefreshToken: () => behavior().refreshes === true,
  rotateRefreshToken: true,
  findAccount: (_, sub) => {
    const { groups } = behavior();
    const claims = () => ({ sub, preferred_username: sub, groups: groups[sub] });
    return sub in groups ? { accountId: sub, claims } : undefined;
  },
  renderError: (ctx, error) => {
    ctx.body = error;
  },
});

// Signs in whoever enters a name, with consent to all scopes.
provider.use(async (ctx, next) => {
  if (!ctx.path.startsWith("/interaction/")) return next();
  const accountId = ctx.query.user;
  if (!accountId) {
    ctx.body = SIGN_IN_PAGE;
    return;
  }

  const grant = new provider.Grant({ accountId, clientId: "console" });
  grant.addOIDCScope("openid profile groups");
  const result =
    accountId in behavior().groups
      ? { login: { accountId }, consent: { grantId: await grant.save() } }
      : { error: "access_denied" };
  ctx.redirect(await provider.interactionResult(ctx.req, ctx.res, result));
});

// Signs an ID token again, with other claims, another header or another key.
const reissue = (token, { claims, header, key = "first" }) => {
  const encode = (json) => Buffer.from(JSON.stringify(json)).toString("base64url");
  const decode = (index) => JSON.parse(Buffer.from(token.split(".")[index], "base64url"));
  const signed = `${encode({ ...decode(0), ...header })}.${encode({ ...decode(1), ...claims })}`;
  const signature = sign("sha256", Buffer.from(signed), keys[key].privateKey);
  return `${signed}.${header?.alg === "none" ? "" : signature.toString("base64url")}`;
};

provider.use(async (ctx, next) => {
  await next();
  const { token, response, userinfo, published, redirected } = behavior();
  if (token && ctx.body?.id_token) ctx.body.id_token = reissue(ctx.body.id_token, token);
  if (response && ctx.body?.id_token) Object.assign(ctx.body, response);
  if (userinfo && ctx.path === "/me") Object.assign(ctx.body, userinfo);
  if (published && ctx.path === "/jwks") ctx.body = { keys: [jwk(published, "publicKey")] };
  if (ctx.url === redirected) ctx.redirect(`${redirected}?again`);
});

const { hostname, port } = new URL(issuer);
const tls = { cert: readFileSync("service.pem"), key: readFileSync("service.key") };
createServer(tls, provider.callback()).listen(port, hostname);
