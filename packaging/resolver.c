/* Linked into the static binary only.
 *
 * A static glibc would still load the host's modules from /etc/nsswitch.conf, such as mdns or
 * resolve. They belong to another version of glibc and can crash the process. This limits host
 * lookups to the two sources that are built in.
 */
#include <features.h>
#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "a static binary needs glibc 2.34 or later to resolve host names; build on Debian 12"
#endif

[[gnu::constructor]] static void use_built_in_resolvers() {
    __nss_configure_lookup("hosts", "files dns");
}
