package core

import (
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/storeenv"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// UseClusterStoreVariable names the environment variable that, if it is 1, lets a client use the cluster's
// object stores whatever endpoints its environment names.
const UseClusterStoreVariable = "KVD_USE_CLUSTER_STORE"

// checkEndpoint returns an error if the user's environment names another service for the client's URL than
// the cluster uses, so that the two may mean different buckets. A job needs no settings for the bucket, so
// an environment that names no service accepts the cluster's.
func (c Config) checkEndpoint(ns *session.Namespace) error {
	isLocalCache := c.Requester != "" // which uses the client's own settings
	if c.Env == nil || isLocalCache || !IsURL(c.Namespace) || c.Env(UseClusterStoreVariable) == "1" {
		return nil
	}
	scheme, _, _ := strings.Cut(ns.Origin, "://")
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
