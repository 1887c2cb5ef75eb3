// An OpenID provider on loopback whose accounts need no password.
// Usage: node provider.js PORT CLIENT GROUPS, where CLIENT and GROUPS (by email address) are JSON.

import { createServer } from 'node:http';
import { text } from 'node:stream/consumers';
import Provider from 'oidc-provider';

const [port, client, groups] = process.argv.slice(2).map((argument) => JSON.parse(argument));

const provider = new Provider(`http://127.0.0.1:${port}`, {
  clients: [client],
  claims: { email: ['email', 'email_verified'], groups: ['groups'] },
  conformIdTokenClaims: false,
  // The built-in pages load a font from another host.
  features: { devInteractions: { enabled: false } },
  findAccount: (_, email) => ({
    accountId: email,
    claims: () => ({ sub: email, email, email_verified: true, groups: groups[email] }),
  }),
});

async function signIn(request, response) {
  if (request.method === 'GET') {
    response.setHeader('Content-Type', 'text/html');
    response.end('<form method="post"><input name="email"><button>Sign in</button></form>');
    return;
  }
  const accountId = new URLSearchParams(await text(request)).get('email');
  const { params } = await provider.interactionDetails(request, response);
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const consent = { grantId: await grant.save() };
  await provider.interactionFinished(request, response, { login: { accountId }, consent });
}

const serve = provider.callback();
createServer((request, response) =>
  (request.url.startsWith('/interaction/') ? signIn : serve)(request, response),
).listen(port, '127.0.0.1');
