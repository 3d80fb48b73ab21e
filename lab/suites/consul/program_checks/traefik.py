"""Traefik's routes follow keys and the health of services."""

from servers import HOST


def run(h):
    port = h.port + 1
    h.serve_web("traefik-web", ["traefik.http.routers.web.rule=Path(`/`)"])
    h.put("kv/traefik/http/routers/kv/rule", "Path(`/kv`)")
    h.put("kv/traefik/http/routers/kv/service", "ping@internal")
    h.start(
        "traefik",
        *["traefik", "--global.checkNewVersion=false", "--log.level=INFO", "--ping.manualRouting"],
        f"--entrypoints.web.address={HOST}:{port}",
        "--providers.providersThrottleDuration=100ms",
        f"--providers.consul.endpoints={h.address}",
        f"--providers.consulcatalog.endpoint.address={h.address}",
        "--providers.consulcatalog.watch=true",
    )
    h.eventually("catalog", "the web server", lambda: h.page(port))
    h.eventually("kv", "OK", lambda: h.page(port, "/kv"))
    h.kill_leader()
    h.put("agent/check/fail/service:web")
    h.eventually("failed check", "404", lambda: h.page(port))
    h.put("kv/traefik/http/routers/kv/rule", "Path(`/new`)")
    h.eventually("kv change", "OK", lambda: h.page(port, "/new"))
