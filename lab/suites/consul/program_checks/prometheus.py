"""Prometheus's targets follow the catalog and the health of services."""

from servers import HOST


def run(h):
    port = h.port + 1

    def targets():
        return h.page(port, "/api/v1/targets")

    h.serve_web("prom-web")
    discovery = {"server": h.address, "refresh_interval": "1s"}
    job = {"job_name": "consul", "consul_sd_configs": [discovery]}
    h.write("prometheus.yml", {"scrape_configs": [job]})
    h.start("prometheus", "prometheus", "--web.listen-address", f"{HOST}:{port}")
    h.eventually("target", '"__meta_consul_service":"prom-web"', targets)
    h.kill_leader()
    h.put("agent/check/warn/service:web")
    h.eventually("health", '"__meta_consul_health":"warning"', targets)
