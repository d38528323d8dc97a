package doctor

import (
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
)

const (
	// defaultPort leaves the usual one to a cluster that may be running.
	defaultPort = 7450
	// maxPort leaves room for the two further ports of a node.
	maxPort = 65533
)

// Neither name may start with a hyphen, because the launcher would take it for an option.
var (
	userName = regexp.MustCompile(`^\w[\w.@-]*$`)
	hostName = regexp.MustCompile(`^\w[\w.-]*$`)
)

// A SiteHost says where a Site runs one node.
type SiteHost struct {
	// User is the account for the launcher, or empty for the launcher's default. Nodes are not given it.
	User string
	// Name is the host name or IP address by which both the launcher and the other hosts reach the host.
	Name string
	// Port is the first of the node's three ports.
	Port int
}

// ParseSiteHost parses [USER@]HOST[:PORT]. An IPv6 address needs brackets if a port follows.
func ParseSiteHost(text string) (SiteHost, error) {
	h := SiteHost{Name: text, Port: defaultPort}
	if at := strings.LastIndexByte(text, '@'); at >= 0 {
		h.User = text[:at]
		h.Name = text[at+1:]
		if !userName.MatchString(h.User) {
			return SiteHost{}, fmt.Errorf("%q is not a user name", h.User)
		}
	}
	if name, port, err := net.SplitHostPort(h.Name); err == nil {
		h.Name = name
		h.Port, err = strconv.Atoi(port)
		if err != nil || h.Port < 1 || h.Port > maxPort {
			return SiteHost{}, fmt.Errorf("%q is not a port between 1 and %d", port, maxPort)
		}
	} else if strings.HasPrefix(h.Name, "[") && strings.HasSuffix(h.Name, "]") {
		h.Name = h.Name[1 : len(h.Name)-1]
	}
	if _, err := netip.ParseAddr(h.Name); err != nil && !hostName.MatchString(h.Name) {
		return SiteHost{}, fmt.Errorf("%q is not a host name or an IP address", h.Name)
	}
	return h, nil
}

// destination returns the launcher's argument for the host.
func (h SiteHost) destination() string {
	if h.User == "" {
		return h.Name
	}
	return h.User + "@" + h.Name
}

// endpoint returns the address at which the hosts reach the node.
func (h SiteHost) endpoint() string { return net.JoinHostPort(h.Name, strconv.Itoa(h.Port)) }

// listenAddress returns the node's port on every interface. Listening only at Name would fail if that is a
// translated address, or if the host resolves its own name to a loopback address, as Debian does.
func (h SiteHost) listenAddress() string { return ":" + strconv.Itoa(h.Port) }
