package client

import (
	"strings"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/rdma/verbs"
)

const (
	shmName = "shm"
	tcpName = "tcp"
)

// defaultProviders returns the default for Config.Providers.
func defaultProviders(cfg *Config) []rdma.Provider {
	return []rdma.Provider{&shm.Provider{}, verbs.Provider{}, tcp.Provider{ClientTLS: cfg.TLS}}
}

// sameHost reports whether two host IDs name the same kernel. It ignores the Linux namespaces after
// the first "/", since shared memory can work across them.
func sameHost(a, b string) bool {
	a, _, _ = strings.Cut(a, "/")
	b, _, _ = strings.Cut(b, "/")
	return a != "" && a == b
}
