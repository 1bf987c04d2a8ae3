// An OpenID Connect provider for tests: npm's oidc-provider, with a new signing key at each start.
//
//   node oidc_provider.mjs MODULES DIRECTORY ADDRESS PORT REDIRECT_URI...
//
// DIRECTORY has cert.pem, key.pem and account.json. Every sign-in is that of the account in this file, which is read for each request.
// Its key `forged` holds claims that replace those of the ID token. The file `ready` appears when the provider listens.
import { generateKeyPairSync, randomUUID, sign } from 'node:crypto';
import { readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:https';

const [modules, directory, address, port, ...redirects] = process.argv.slice(2);
const { default: Provider } = await import(`${modules}/oidc-provider/lib/index.js`);
const read = (name) => readFileSync(`${directory}/${name}`, 'utf8');
const account = () => JSON.parse(read('account.json'));
const { privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });

const provider = new Provider(`https://${address}:${port}`, {
  clients: [{
    client_id: 'trainyard',
    client_secret: 'a secret: with+signs',
    application_type: 'native',
    token_endpoint_auth_method: 'client_secret_basic',
    grant_types: ['authorization_code', 'urn:ietf:params:oauth:grant-type:device_code'],
    redirect_uris: ['http://127.0.0.1/callback', ...redirects],
  }],
  jwks: { keys: [{ ...privateKey.export({ format: 'jwk' }), kid: randomUUID() }] },
  cookies: { keys: [randomUUID()] },
  claims: { profile: ['preferred_username', 'groups'], email: ['email', 'email_verified'] },
  features: { deviceFlow: { enabled: true }, devInteractions: { enabled: false } },
  pkce: { required: () => true },
  findAccount: (_, accountId) => ({ accountId, claims: account }),
});

provider.use(async (context, next) => {
  const page = context.path.match(/^\/interaction\/[^/]+(\/done)?$/);
  if (page?.[1]) {
    const { params } = await provider.interactionDetails(context.req, context.res);
    const grant = new provider.Grant({ accountId: account().sub, clientId: params.client_id });
    grant.addOIDCScope(params.scope);
    const result = { login: { accountId: account().sub }, consent: { grantId: await grant.save() } };
    return context.redirect(await provider.interactionResult(context.req, context.res, result));
  }
  if (page) {
    context.body = `<!doctype html><a id="continue" href="${context.path}/done">Continue</a>`;
    return;
  }
  await next();
  // Like other providers, accept only the registered method for the secret. This one would accept both.
  if (context.path === '/device/auth' && !context.get('authorization')) {
    context.status = 401;
    context.body = { error: 'invalid_client' };
  }
  if (context.path === '/device/auth') context.body.interval = 1;
  if (context.body?.id_token && account().forged) {
    const [header, payload] = context.body.id_token.split('.');
    const claims = { ...JSON.parse(Buffer.from(payload, 'base64url')), ...account().forged };
    const signed = `${header}.${Buffer.from(JSON.stringify(claims)).toString('base64url')}`;
    context.body.id_token = `${signed}.${sign('sha256', Buffer.from(signed), privateKey).toString('base64url')}`;
  }
});

createServer({ cert: read('cert.pem'), key: read('key.pem') }, provider.callback())
  .listen(Number(port), address, () => writeFileSync(`${directory}/ready`, ''));
// The test has ended.
process.stdin.on('end', () => process.exit()).resume();
