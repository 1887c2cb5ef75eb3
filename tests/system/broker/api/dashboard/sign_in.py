"""Makes nginx sign in the user that a cookie names."""

SIGN_IN = """
    if ($cookie_user = "") { return 401; }
    set $call "$cookie_user $http_accept";
    if ($call = "expired application/json") { return 302 /sign-in; }
    proxy_set_header Authorization "Bearer proxy-key";
    proxy_set_header X-Tq-User $cookie_user;
    proxy_set_header X-Tq-Groups "";
    proxy_http_version"""


def set_user(tab, user):
    tab.page.context.add_cookies([{"name": "user", "value": user, "url": f"{tab.origin}/"}])
