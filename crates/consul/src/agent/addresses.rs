//! The addresses in a Consul client's settings, which may be templates of go-sockaddr.
//!
//! The two templates of Consul's tutorials are resolved. Any other one is refused, but only if no
//! flag takes the setting's place.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use super::AgentError;

/// The IPv4 addresses of this host, each with the name of its interface.
#[derive(Default)]
pub(super) struct Interfaces(Vec<(String, Ipv4Addr)>);

/// The value of a setting such as `client_addr`: addresses and templates, separated by blanks.
pub(super) struct Addresses {
    /// The file and the setting's name, for an error.
    pub(super) setting: String,
    pub(super) text: String,
}

impl Interfaces {
    pub(super) fn of_host() -> io::Result<Interfaces> {
        let all = nix::ifaddrs::getifaddrs()?;
        let named =
            all.filter_map(|own| Some((own.interface_name, own.address?.as_sockaddr_in()?.ip())));
        Ok(Interfaces(named.collect()))
    }

    /// The address that a template stands for. It must be the only candidate, because Consul
    /// chooses among several by rules that would take the routes into account.
    fn evaluate(&self, template: &str) -> Option<Ipv4Addr> {
        let words = Vec::from_iter(template.split_whitespace());
        let is_meant = |(interface, address): &&(String, Ipv4Addr)| match words[..] {
            ["GetPrivateIP"] => address.is_private(),
            ["GetInterfaceIP", name] => name.trim_matches(['"', '`']) == interface,
            _ => false,
        };
        match Vec::from_iter(self.0.iter().filter(is_meant))[..] {
            [(_, address)] => Some(*address),
            _ => None,
        }
    }
}

impl Addresses {
    /// Returns the addresses on `host`. The error names the `flag` that can give them instead.
    pub(super) fn resolve(&self, host: &Interfaces, flag: &str) -> Result<Vec<IpAddr>, AgentError> {
        self.expand(host).ok_or_else(|| {
            AgentError(format!(
                "{} must have IP addresses, or a template GetPrivateIP or GetInterfaceIP that fits \
                 exactly one IPv4 address of this host; or give {flag}",
                self.setting
            ))
        })
    }

    fn expand(&self, host: &Interfaces) -> Option<Vec<IpAddr>> {
        let mut parts = self.text.split("{{");
        let mut text = parts.next()?.to_owned();
        for part in parts {
            let (template, rest) = part.split_once("}}")?;
            text += &format!("{}{rest}", host.evaluate(template)?);
        }
        text.split_whitespace().map(|word| word.trim_matches(['[', ']']).parse().ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_must_fit_exactly_one_address() {
        let mut host = Interfaces(vec![
            ("lo".into(), Ipv4Addr::LOCALHOST),
            ("eth1".into(), [10, 0, 0, 9].into()),
        ]);
        let expand = |host: &Interfaces, text: &str| {
            let addresses =
                Addresses { setting: String::new(), text: text.to_owned() }.expand(host)?;
            Some(Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(" "))
        };
        let of_interface = r#"[::1] {{ GetInterfaceIP "eth1" }}"#;
        assert_eq!(expand(&host, of_interface).as_deref(), Some("::1 10.0.0.9"));
        assert_eq!(expand(&host, "{{GetPrivateIP}}").as_deref(), Some("10.0.0.9"));

        host.0.push(("docker0".into(), [172, 17, 0, 1].into()));
        for text in ["{{GetPrivateIP}}", r#"{{ GetInterfaceIP "eth2" }}"#, "{{GetPublicIP}}", "a"] {
            assert_eq!(expand(&host, text), None, "{text}");
        }
    }
}
