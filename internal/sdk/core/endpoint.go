package core

import (
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/storeenv"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// UseClusterStoreVariable names the environment variable that, if it is true, lets a client use the cluster's
// object stores whatever endpoints its environment names.
const UseClusterStoreVariable = "KVD_USE_CLUSTER_STORE"

// checkEndpoint returns an error if the user's environment names another service for the client's URL than
// the cluster uses, so that the two may mean different buckets. A job needs no settings for the bucket, so
// an environment that names no service accepts the cluster's.
func (c Config) checkEndpoint(ns *session.Namespace) error {
	isLocalCache := c.Requester != "" // which uses the client's own settings
	if c.Env == nil || isLocalCache || !IsURL(c.Namespace) {
		return nil
	}
	accepted, err := parse.Variable(UseClusterStoreVariable, c.Env(UseClusterStoreVariable), parse.Bool)
	if err != nil {
		return fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	if accepted {
		return nil
	}
	scheme, _, _ := strings.Cut(ns.Origin, "://")
	if err := c.Env.Check(scheme); err != nil {
		return fmt.Errorf("%w: %w, or set %s=1 to use the cluster's service whatever the file says",
			kvd.ErrInvalid, err, UseClusterStoreVariable)
	}
	named := c.Env.Endpoint(scheme)
	ours := storeenv.Canonical(scheme, named)
	theirs := storeenv.Canonical(scheme, ns.Endpoint)
	if named == "" || ours == theirs {
		return nil
	}
	return fmt.Errorf("%w: the cluster reaches %s at %s, but this program's environment names %s; "+
		"set %s=1 if you mean the cluster's service, and otherwise use no cluster",
		kvd.ErrInvalid, ns.Origin+ns.Prefix, theirs, ours, UseClusterStoreVariable)
}
