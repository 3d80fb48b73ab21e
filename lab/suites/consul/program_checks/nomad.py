"""Nomad registers a job's service with a check, and renders a template from keys and services."""

import sys
from string import Template

from servers import HOST

AGENT = Template("""
data_dir = "$folder/data"
disable_update_check = true
ports {
  http = $http
  rpc  = $rpc
  serf = $serf
}
client {
  # These fingerprints would ask the metadata services of cloud providers.
  options = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}
consul { address = "$address" }
""")

JOB = Template(r"""
job "web" {
  update { min_healthy_time = "1s" }
  group "web" {
    network {
      port "http" { static = $port }
    }
    service {
      name = "nomad-web"
      port = "http"
      check {
        type     = "http"
        path     = "/"
        interval = "1s"
        timeout  = "2s"
      }
    }
    task "web" {
      driver = "raw_exec"
      config {
        command = "$python"
        args    = ["-m", "http.server", "--bind", "$host", "--directory", "local", "$port"]
      }
      template {
        data        = "{{key \"nomad/greeting\"}} {{len (service \"nomad\")}}"
        destination = "local/index.html"
        change_mode = "noop"
      }
    }
  }
}
""")


def run(h):
    def nomad(line):
        return h.call("nomad", *line.split())

    port = h.port + 3
    ports = {"http": h.port, "rpc": h.port + 1, "serf": h.port + 2}
    h.write("agent.hcl", AGENT.substitute(ports, folder=h.folder, address=h.address))
    h.write("job.hcl", JOB.substitute(port=port, host=HOST, python=sys.executable))
    h.environment["NOMAD_ADDR"] = f"http://{HOST}:{h.port}"
    h.put("kv/nomad/greeting", "hello")
    h.start("nomad", "nomad", "agent", "-dev", "-config", "agent.hcl")
    h.eventually("starts", '"Status":"ready"', lambda: h.page(h.port, "/v1/nodes"))
    nomad("job run -detach job.hcl")
    h.eventually("service", [port], lambda: h.passing_ports("nomad-web"))
    h.eventually("template", "hello", lambda: h.page(port))
    h.eventually("deployment", '"Status":"successful"', lambda: h.page(h.port, "/v1/deployments"))
    h.kill_leader()
    nomad("job stop -detach web")
    h.eventually("deregisters", [], lambda: h.get("health/service/nomad-web"))
