//! Resolves names in a statically linked program, without the system's NSS modules.
//!
//! glibc loads the NSS modules that `/etc/nsswitch.conf` lists. They bring a second C library into
//! a static program, and some of them crash it. So glibc is restricted to `files` and `dns`,
//! which are built in since 2.34. This file replaces the module `myhostname`, which resolves the
//! machine's host name and `localhost`.
//!
//! In static builds, build.rs makes the linker redirect `getaddrinfo` to this file, which covers
//! the lookups of all crates. Names that need any other module, such as mDNS, do not resolve.
#![allow(unsafe_code, reason = "the wrapped function belongs to a C library")]

use std::ffi::{CStr, CString, c_char, c_int};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;
use std::{fs, ptr};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::libc::{EAI_NONAME, addrinfo};
use nix::net::if_::InterfaceFlags;

/// The addresses of the host name on a machine without a network, as in nss-myhostname.
const WITHOUT_NETWORK: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2)), IpAddr::V6(Ipv6Addr::LOCALHOST)];

static ORDER: LazyLock<HostLookupOrder> =
    LazyLock::new(|| HostLookupOrder::parse(&read("/etc/nsswitch.conf")));

unsafe extern "C" {
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    fn __real_getaddrinfo(
        name: *const c_char,
        service: *const c_char,
        hints: *const addrinfo,
        result: *mut *mut addrinfo,
    ) -> c_int;
}

/// The sources that `/etc/nsswitch.conf` lists before DNS.
#[derive(Debug, PartialEq, Eq)]
struct HostLookupOrder {
    /// True if `files`, which reads `/etc/hosts`, comes before DNS.
    files_first: bool,
    /// True if `myhostname`, which resolves this machine's own names, comes before DNS.
    own_names_first: bool,
}

impl HostLookupOrder {
    fn parse(nsswitch: &str) -> HostLookupOrder {
        let hosts = lines(nsswitch).filter_map(|line| line.strip_prefix("hosts:")).last();
        let services = hosts.unwrap_or("files").split([' ', '\t', '[', ']']);
        let before_dns: Vec<&str> = services.take_while(|service| *service != "dns").collect();
        // `resolve` is systemd-resolved, which consults both sources before DNS.
        let is_before_dns =
            |service| before_dns.contains(&service) || before_dns.contains(&"resolve");
        HostLookupOrder {
            files_first: is_before_dns("files"),
            own_names_first: is_before_dns("myhostname"),
        }
    }
}

/// Keeps a static program from loading NSS modules. Call it before any other thread starts.
pub fn use_built_in_services() {
    #[cfg(all(target_feature = "crt-static", target_env = "gnu"))]
    restrict();
}

/// Restricts glibc's lookups of hosts and users to its built-in services.
#[allow(dead_code, reason = "only static builds call it")]
fn restrict() {
    let hosts = if ORDER.files_first { c"files dns" } else { c"dns files" };
    // `passwd` is restricted too, because the standard library looks up the user's home directory
    // if `HOME` is unset.
    for (database, services) in [(c"hosts", hosts), (c"passwd", c"files")] {
        // SAFETY: both arguments are C strings, and no other thread is making a lookup.
        let status = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        assert_eq!(status, 0, "glibc knows the database {database:?}");
    }
}

/// Resolves a name as glibc does, and also the names of this machine.
///
/// # Safety
///
/// The arguments must be valid for `getaddrinfo`.
#[cfg_attr(all(target_feature = "crt-static", target_env = "gnu"), unsafe(no_mangle))]
#[allow(dead_code, reason = "only static builds call it")]
unsafe extern "C" fn __wrap_getaddrinfo(
    name: *const c_char,
    service: *const c_char,
    hints: *const addrinfo,
    result: *mut *mut addrinfo,
) -> c_int {
    // SAFETY: the caller guarantees that a non-null `name` is a C string.
    let text = (!name.is_null()).then(|| unsafe { CStr::from_ptr(name) }.to_string_lossy());
    let text = text.unwrap_or_default();
    let own = own_addresses(&text, &rustix::system::uname().nodename().to_string_lossy());

    let mut status = EAI_NONAME;
    // Skip glibc for one of this machine's own names, if the system resolves those before DNS and
    // `/etc/hosts` does not override it. Otherwise a name server that is down would delay the
    // lookup.
    if own.is_empty() || !ORDER.own_names_first || is_listed(&text, &read("/etc/hosts")) {
        // SAFETY: the arguments are passed on unchanged, and the caller guarantees that they are
        // valid.
        status = unsafe { __real_getaddrinfo(name, service, hints, result) };
        if status == 0 {
            return 0;
        }
    }

    // Build the result by concatenating glibc's lists for each own address. That is allowed because
    // glibc allocates each item separately, and `freeaddrinfo` frees them one by one.
    let mut end = result;
    for ip in own {
        let ip = CString::new(ip.to_string()).expect("an address has no NUL");
        let mut items = ptr::null_mut();
        // SAFETY: `end` is the caller's pointer, or the link of the last item that glibc returned.
        unsafe {
            if __real_getaddrinfo(ip.as_ptr(), service, hints, &raw mut items) == 0 {
                *end = items;
                status = 0;
                while !(*end).is_null() {
                    end = &raw mut (**end).ai_next;
                }
            }
        }
    }
    status
}

/// Returns the addresses of `name` if it is `host_name` or a form of `localhost`, IPv4 first.
fn own_addresses(name: &str, host_name: &str) -> Vec<IpAddr> {
    let name = name.trim_suffix('.').to_ascii_lowercase();
    if name.trim_suffix(".localdomain").rsplit('.').next() == Some("localhost") {
        return vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    }
    if name.is_empty() || name.parse::<IpAddr>().is_ok() || !name.eq_ignore_ascii_case(host_name) {
        return Vec::new();
    }
    let addresses = interface_addresses();
    if addresses.is_empty() { WITHOUT_NETWORK.into() } else { addresses }
}

/// Returns the addresses at which other machines could reach this one, IPv4 first.
pub(crate) fn interface_addresses() -> Vec<IpAddr> {
    let mut addresses: Vec<_> = getifaddrs().into_iter().flatten().filter_map(reachable).collect();
    addresses.sort_by_key(|ip| match ip {
        IpAddr::V4(ip) => (false, ip.is_link_local()),
        IpAddr::V6(_) => (true, false),
    });
    addresses
}

/// Returns the address of an interface, if another machine could dial it without an IPv6 scope id.
fn reachable(interface: InterfaceAddress) -> Option<IpAddr> {
    if !interface.flags.contains(InterfaceFlags::IFF_UP) {
        return None;
    }

    let address = interface.address?;
    let v4 = address.as_sockaddr_in().map(|addr| addr.ip().into());
    let v6 =
        address.as_sockaddr_in6().map(|addr| addr.ip()).filter(|ip| !ip.is_unicast_link_local());
    v4.or(v6.map(IpAddr::V6)).filter(|ip| !ip.is_loopback())
}

/// Returns whether the text of `/etc/hosts` has `name`.
fn is_listed(name: &str, hosts: &str) -> bool {
    let mut names = lines(hosts).flat_map(|line| line.split_ascii_whitespace().skip(1));
    names.any(|listed| listed.eq_ignore_ascii_case(name))
}

/// Returns the lines of a system file without their comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(|line| line.split_once('#').map_or(line, |(before, _)| before).trim())
}

/// Reads a system file. A missing one counts as empty, as it does for glibc.
fn read(path: &str) -> String {
    String::from_utf8_lossy_owned(fs::read(path).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_the_system_is_kept() {
        for (nsswitch, files_first, own_names_first) in [
            ("", true, false),
            ("hosts: dns files", false, false),
            ("hosts:\tfiles myhostname dns", true, true),
            ("# hosts: myhostname\nhosts: files # myhostname", true, false),
            ("hosts: files mdns4_minimal [NOTFOUND=return] dns myhostname", true, false),
            ("passwd: sss\nhosts: mymachines resolve[!UNAVAIL=return] dns", true, true),
        ] {
            assert_eq!(
                HostLookupOrder::parse(nsswitch),
                HostLookupOrder { files_first, own_names_first },
                "{nsswitch}"
            );
        }
    }

    #[test]
    fn only_the_host_name_and_localhost_are_own_names() {
        for name in ["localhost", "LocalHost.", "localhost.localdomain", "kv.localhost"] {
            assert_eq!(own_addresses(name, "kv")[0], Ipv4Addr::LOCALHOST, "{name}");
        }
        for name in ["kv", "KV", "kv."] {
            assert!(!own_addresses(name, "kv").is_empty(), "{name}");
        }
        for name in ["", "kv2", "kv.example", "notlocalhost", "localhost.example"] {
            assert!(own_addresses(name, "kv").is_empty(), "{name}");
        }
        assert!(own_addresses("10.0.0.1", "10.0.0.1").is_empty());
    }

    #[test]
    fn a_comment_lists_no_host() {
        let hosts = "10.0.0.1\tkv.example KV # old\n# 10.0.0.2 gone\n";
        assert_eq!(["kv", "old", "gone"].map(|name| is_listed(name, hosts)), [true, false, false]);
    }
}
