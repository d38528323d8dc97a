// Package hostcheck keeps web pages from using an HTTP server that has no authentication.
//
// A page can make its own domain resolve to the server's address (DNS rebinding), after which the
// browser lets it send any request and read the response. The Host header still has that domain, so
// a server is safe if it answers only to names that no outsider controls.
package hostcheck

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
)

// privateSuffixes end names that cannot be registered in the public DNS.
var privateSuffixes = []string{".localhost", ".local", ".internal", ".svc"}

const (
	lookupTimeout = 2 * time.Second
	maxServices   = 1024
)

// A Policy decides which names a server answers to. It is safe for concurrent use.
type Policy struct {
	names []string
	// lookup resolves a name. It is nil outside Kubernetes.
	lookup func(ctx context.Context, name string) ([]string, error)

	mu       sync.Mutex
	services map[string]bool // the names that lookup has confirmed
}

// New returns a Policy that accepts IP addresses, names that cannot be in the public DNS, this host's
// name, Kubernetes services and the given names, whose ports it ignores. The name "*" accepts all.
func New(names ...string) *Policy {
	p := &Policy{services: map[string]bool{}}
	hostname, _ := os.Hostname() // if it is unknown, the other rules remain
	for _, name := range append([]string{hostname}, names...) {
		p.names = append(p.names, normalize(name))
	}
	if os.Getenv("KUBERNETES_SERVICE_HOST") != "" {
		p.lookup = net.DefaultResolver.LookupHost
	}
	return p
}

func normalize(host string) string {
	name := (&url.URL{Host: host}).Hostname()
	return strings.ToLower(strings.TrimSuffix(name, "."))
}

// Check returns an error if a request with the given Host and Origin headers may come from a foreign
// page. The latter is empty unless a browser has sent the request.
func (p *Policy) Check(ctx context.Context, host, origin string) error {
	if origin != "" && !isSameOrigin(host, origin) {
		return fmt.Errorf("the request comes from the web page %.100q, and the server has no authentication", origin)
	}
	name := normalize(host)
	if isPrivate(name) || slices.Contains(p.names, name) || slices.Contains(p.names, "*") || p.isService(ctx, name) {
		return nil
	}
	return fmt.Errorf("without authentication, the server does not answer to the name %.100q; "+
		"use its IP address, or add the name to --allowed-hosts", name)
}

func isSameOrigin(host, origin string) bool {
	u, err := url.Parse(origin)
	return err == nil && strings.EqualFold(u.Host, host)
}

func isPrivate(name string) bool {
	if _, err := netip.ParseAddr(name); err == nil || !strings.Contains(name, ".") {
		return true
	}
	return slices.ContainsFunc(privateSuffixes, func(suffix string) bool { return strings.HasSuffix(name, suffix) })
}

// isService reports whether name is a Kubernetes service in the form SERVICE.NAMESPACE. That looks
// like any public name, so it asks for the form that ends in ".svc", which only the cluster's DNS
// can answer.
func (p *Policy) isService(ctx context.Context, name string) bool {
	if p.lookup == nil {
		return false
	}
	p.mu.Lock()
	known := p.services[name]
	p.mu.Unlock()
	if known {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	if _, err := p.lookup(ctx, name+".svc"); err != nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.services) < maxServices {
		p.services[name] = true
	}
	return true
}
