// A certified OpenID provider on loopback, whose development pages accept any user.
// Arguments: the module's path, a port, and the client's redirect URIs.
const [module, port, ...redirects] = process.argv.slice(2);
const { default: Provider } = await import(module);

const provider = new Provider(`http://127.0.0.1:${port}`, {
  clients: [{ client_id: "vault", client_secret: "s3cret +/:", redirect_uris: redirects }],
  pkce: { required: () => true },
  claims: { openid: ["sub"], profile: ["name", "groups"] },
  findAccount: (_, id) => ({
    accountId: id,
    claims: () => ({ sub: id, name: `User ${id}`, groups: ["staff"] }),
  }),
});
// A client that sends this cookie gets the header of Google's and Microsoft's providers.
provider.use(async (context, next) => {
  if (context.cookies.get("isolate", { signed: false })) context.set("Cross-Origin-Opener-Policy", "same-origin");
  await next();
});
provider.listen(Number(port), "127.0.0.1");
