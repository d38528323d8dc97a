package health

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/base/pki"
)

// checkCertificates reports the nodes whose certificates are due for renewal.
func (c *checker) checkCertificates() {
	var nodes []uint64
	var expiries []int64
	due := c.cluster.At.Add(pki.RenewBefore).UnixMilli()
	for _, n := range c.cluster.Nodes {
		if expiry := n.Status.GetCertificateExpiresUnixMs(); expiry != 0 && expiry < due {
			nodes = append(nodes, n.NodeID)
			expiries = append(expiries, expiry)
		}
	}
	if len(nodes) == 0 {
		return
	}
	first := time.UnixMilli(slices.Min(expiries)).UTC()
	c.add(Degraded, CertificateExpiring, nodes, fmt.Sprintf(
		"the certificate of %s, or its CA, is valid only until %s; run kvctl cert node --renew, and copy the result there",
		formatNodes(nodes), first.Format(time.DateOnly)))
}

// checkRootTokens reports nodes that differ in their root token, of which one has then been replaced. Unlike
// other differences, that counts even just after a restart, because the old token still controls the cluster.
func (c *checker) checkRootTokens() {
	groups := map[string][]uint64{}
	for _, n := range c.cluster.Nodes {
		if fingerprint := n.Status.GetRootTokenFingerprint(); fingerprint != "" {
			groups[fingerprint] = append(groups[fingerprint], n.NodeID)
		}
	}
	if len(groups) > 1 {
		c.add(Degraded, RootTokensDiffer, nil, fmt.Sprintf("nodes accept different root tokens (%s), so a replaced one "+
			"is still valid; copy the current root.token to the nodes that lack it, and restart them", formatGroups(groups)))
	}
}
