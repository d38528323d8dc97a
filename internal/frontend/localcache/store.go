package localcache

import (
	"fmt"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/cloud"
)

// A Store tells a cache how one client reaches the origin of its URL. It may contain secrets.
type Store struct {
	// Scheme is that of the canonical URL, and Query holds the URL's parameters.
	Scheme, Query string
	Settings      cloud.Settings
	// ConfinedTo, if set, is the canonical URL of a directory that symbolic links must not lead out of.
	ConfinedTo string
	// Service selects the cache. It is equal for two stores only if a URL names the same objects in both, and empty for
	// the providers' public services.
	Service string
	// View is what the cache's process must have in common with the client.
	View View
	// Namespace is set only for the [ValuesService], which has no origin. It names a namespace that evicts.
	Namespace string
}

// resolveStore returns the store that serves a URL in this process's environment, and the source of its credentials,
// which is nil for a directory.
func resolveStore(rawURL string, confined bool) (Store, cloud.CredentialSource, error) {
	u, err := objecturl.Parse(rawURL)
	if err != nil {
		return Store{}, nil, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	if !slices.Contains(origin.Schemes, u.Scheme) {
		return Store{}, nil, fmt.Errorf("%w: %s:// is not supported; use one of %s://",
			kvd.ErrInvalid, u.Scheme, strings.Join(origin.Schemes, "://, "))
	}
	if u.Scheme == "file" {
		return directoryStore(u, confined), nil, nil
	}
	access, err := cloud.Resolve(rawURL)
	if err == nil {
		_, err = access.NewStore(rawURL) // to report a mistake before a cache is started
	}
	if err != nil {
		return Store{}, nil, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	s := Store{Scheme: u.Scheme, Query: u.Query, Settings: access.Settings, Service: access.Service()}
	if slices.ContainsFunc([]string{access.Endpoint, access.Proxy.HTTPProxy, access.Proxy.HTTPSProxy}, isLoopback) {
		s.View.Network = currentView().Network
	}
	return s, access.Credentials, nil
}

func directoryStore(u objecturl.URL, confined bool) Store {
	s := Store{Scheme: u.Scheme, Query: u.Query, Service: "file://"}
	s.View.Files = currentView().Files
	if confined { // the cache of a wider directory would confine less
		s.ConfinedTo = LocationOf(u.String())
		s.Service = s.ConfinedTo
	}
	if u.Query != "" { // which changes the files' versions
		s.Service += "?" + u.Query
	}
	return s
}

// isLoopback reports whether a URL, whose scheme is optional, names a loopback address.
func isLoopback(address string) bool {
	if !strings.Contains(address, "://") {
		address = "//" + address
	}
	u, err := url.Parse(address)
	return err == nil && (u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback())
}

// A View identifies what gives a name its meaning in a process, and can differ between containers. An empty field
// matches any process.
type View struct {
	// Files is equal for two processes of a user only if a path leads both to the same file, with the same rights.
	Files string `json:"files,omitempty"`
	// Network is equal only if a loopback address leads both to the same server.
	Network string `json:"network,omitempty"`
}

func currentView() View {
	mounts, _ := os.Readlink("/proc/self/ns/mnt")
	network, _ := os.Readlink("/proc/self/ns/net")
	groups, _ := os.Getgroups()
	return View{Files: fmt.Sprint(mounts, os.Getegid(), groups), Network: network}
}

// IsCurrent reports whether v matches this process.
func (v View) IsCurrent() bool {
	current := currentView()
	return (v.Files == "" || v.Files == current.Files) && (v.Network == "" || v.Network == current.Network)
}

// withoutQuery returns a valid URL without its parameters. It keeps a final slash, which tells a client that the URL
// is not meant to name an object.
func withoutQuery(rawURL string) string {
	u, _ := objecturl.Parse(rawURL)
	if u.Query == "" {
		return rawURL
	}
	return strings.TrimSuffix(rawURL, "?"+u.Query)
}
