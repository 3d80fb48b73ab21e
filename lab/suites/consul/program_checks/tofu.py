"""OpenTofu keeps its state in a key, and locks it with a session."""

CONFIGURATION = """
terraform {
  backend "consul" { path = "tofu/state" }
}
variable "kilobytes" { default = 1 }
resource "terraform_data" "a" {
  input = join("", [for i in range(var.kilobytes) : format("%01000d", i)])
}
"""


def run(h):
    def tofu(line):
        return h.call("tofu", *line.split())

    # The user's own settings could name mirrors or credentials.
    h.environment |= {"TF_CLI_CONFIG_FILE": "/dev/null", "TF_CLI_ARGS": "-no-color"}
    h.write("main.tf", CONFIGURATION)
    h.contains("init", "successfully", tofu("init"))
    h.contains("apply", "1 added", tofu("apply -auto-approve"))
    # The state has the text twice, and so exceeds the 512 KiB of a value.
    h.contains("state in chunks", "1 changed", tofu("apply -auto-approve -var kilobytes=600"))
    h.kill_leader()
    h.contains("workspace", "Created", tofu("workspace new other"))
    tofu("workspace select default")
    h.contains("destroy", "1 destroyed", tofu("destroy -auto-approve"))
