// Package status says who is reading from a cluster, and whether a job waits for data and why. The status
// page and kvctl status both show its results.
//
// This package is not public: it may change in any release.
package status

import (
	"context"
	"fmt"

	"github.com/dustin/go-humanize/english"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// A Snapshot is the state of a cluster, as far as the nodes show it to one caller. It is immutable.
type Snapshot struct {
	Cluster admin.ClusterReport

	health   health.Report             // has no verdict unless the caller is an operator
	activity []*kvdv1.ActivityResponse // parallel to Cluster.Nodes; nil for a node that failed
	failures []error                   // parallel to Cluster.Nodes; why a node's activity is nil
}

// Collect queries all members. If the client is an operator, Collect checks their health exactly as kvctl
// cluster health does. Any other client learns only about the namespaces that its token may use.
func Collect(ctx context.Context, a *admin.Client, operator bool) (*Snapshot, error) {
	s := &Snapshot{}
	if operator {
		var err error
		if s.Cluster, err = a.Report(ctx); err != nil {
			return nil, err
		}
		s.health = health.Check(s.Cluster, health.DefaultLimits)
	} else {
		s.Cluster = a.BacklogReport(ctx)
	}
	s.activity, s.failures = a.Activity(ctx, s.Cluster.Nodes)
	return s, nil
}

// HasHealth reports whether the caller was allowed to check the cluster's health.
func (s *Snapshot) HasHealth() bool { return s.health.Verdict != "" }

// OwnView returns the View of all namespaces that the client may use. The client must be the one that has
// collected s. If the namespaces or the load on them are unknown, the findings say so, and do not claim that
// no job is reading.
func (s *Snapshot) OwnView(ctx context.Context, a *admin.Client) *View {
	namespaces, err := s.activeNamespaces(ctx, a)
	v := NewView(s, s.HasHealth(), namespaces)
	if err != nil {
		v.unknownLoad = append(v.unknownLoad, err.Error())
		v.Findings = diagnose(v)
	}
	return v
}

// activeNamespaces returns the namespaces that the activity in s describes.
func (s *Snapshot) activeNamespaces(ctx context.Context, a *admin.Client) ([]*kvdv1.NamespaceInfo, error) {
	if s.Cluster.MembersErr != nil { // the meta group has just failed to answer, so do not wait for it again
		return nil, s.Cluster.MembersErr
	}
	return a.NamespaceInfos(ctx)
}

// explainUnknownHealth returns the reasons to suspect an outage, if s has no verdict that would confirm
// one. Only an operator may see which nodes hold a shard, so any server that does not answer may have
// cost a shard its quorum. Cache nodes hold no shards, and neither does an endpoint that is no member.
func (s *Snapshot) explainUnknownHealth() []string {
	if s.HasHealth() {
		return nil
	}
	caches := health.CacheNodes(s.Cluster)
	var ids []string
	for i, err := range s.failures {
		if id := s.Cluster.Nodes[i].NodeID; err != nil && id != 0 && !caches[id] {
			ids = append(ids, fmt.Sprint(id))
		}
	}
	if len(ids) == 0 {
		return nil
	}
	return []string{
		"Some keys may be unavailable, because " + nameNodes(ids) + " did not answer.",
		"To find out, ask an operator to run kvctl cluster health.",
	}
}

// explainUnknownLoad names the members that are running but have not reported their load. If withCause
// is set, it adds the first node's error, which may contain the node's address.
func (s *Snapshot) explainUnknownLoad(withCause bool) []string {
	var ids, causes []string
	for i, err := range s.failures {
		if n := s.Cluster.Nodes[i]; err != nil && n.NodeID != 0 && n.Err == nil && !n.Starting {
			ids = append(ids, fmt.Sprint(n.NodeID))
			causes = append(causes, err.Error())
		}
	}
	if len(ids) == 0 {
		return nil
	}
	details := []string{"The load on " + nameNodes(ids) + " is unknown, so jobs and clients may be missing."}
	if withCause {
		details = append(details, causes[0])
	}
	return details
}

// nameNodes returns a phrase such as "nodes 2 and 3".
func nameNodes(ids []string) string {
	return english.PluralWord(len(ids), "node", "nodes") + " " + english.WordSeries(ids, "and")
}

// Unknown returns the finding for an error that hides who is reading.
func Unknown(err error) Finding { return describeUnknownLoad(err.Error()) }
