"""A Spring Boot program registers, finds itself, and follows its configuration in keys."""

from servers import HOST


def run(h):
    h.put("kv/config/shop/greeting", "hello")
    properties = {
        "server.address": HOST,
        "server.port": h.port,
        "spring.application.name": "shop",
        "spring.config.import": f"consul:{h.address}",
        "spring.cloud.consul.host": HOST,
        "spring.cloud.consul.port": h.api_port,
        "spring.cloud.consul.discovery.hostname": HOST,
        "spring.cloud.consul.discovery.health-check-interval": "1s",
    }
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
    options = [f"--{name}={value}" for name, value in properties.items()]
    shop = h.start("shop", *java, "-jar", h.home / "target/shop.jar", *options)
    h.eventually("config and discovery", "hello 1", lambda: h.page(h.port))
    h.eventually("healthy", [h.port], lambda: h.passing_ports("shop"))
    h.kill_leader()
    h.put("kv/config/shop/greeting", "again")
    h.eventually("refresh", "again 1", lambda: h.page(h.port))
    shop.stop()
    h.eventually("deregisters", [], lambda: h.get("health/service/shop"))
