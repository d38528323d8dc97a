package doctor

import (
	"fmt"
	"net"
	"regexp"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/internal/base/parse"
)

const (
	// defaultPort leaves the usual one to a cluster that may be running.
	defaultPort = 7450
	// maxPort leaves room for the two further ports of a node.
	maxPort = 65533
)

// userName has no leading hyphen, because the launcher would take it for an option.
var userName = regexp.MustCompile(`^\w[\w.@-]*$`)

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
	h := SiteHost{Name: text}
	if at := strings.LastIndexByte(text, '@'); at >= 0 {
		h.User = text[:at]
		h.Name = text[at+1:]
		if !userName.MatchString(h.User) {
			return SiteHost{}, fmt.Errorf("%q is not a user name", h.User)
		}
	}
	var err error
	if h.Name, h.Port, err = parse.Address(h.Name, defaultPort); err != nil {
		return SiteHost{}, err
	}
	if h.Port > maxPort {
		return SiteHost{}, fmt.Errorf("%d is not a port between 1 and %d", h.Port, maxPort)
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
