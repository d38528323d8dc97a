// Package status says who is reading from a cluster, and whether a job waits for data and why. The status
// page and kvctl status both show its results.
//
// This package is not public: it may change in any release.
package status

import (
	"context"
	"errors"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// A Snapshot is the state of a cluster, as far as the nodes show it to one caller. It is immutable.
type Snapshot struct {
	Cluster admin.ClusterReport

	health   health.Report             // has no verdict unless the caller is an operator
	activity []*kvdv1.ActivityResponse // parallel to Cluster.Nodes; nil for a node that failed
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
	s.activity = a.Activity(ctx, s.Cluster.Nodes)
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
		v.Findings = append(diagnoseCluster(v.Health), Unknown(err))
	}
	return v
}

// activeNamespaces returns the namespaces that the activity in s describes.
func (s *Snapshot) activeNamespaces(ctx context.Context, a *admin.Client) ([]*kvdv1.NamespaceInfo, error) {
	if s.Cluster.MembersErr != nil { // the meta group has just failed to answer, so do not wait for it again
		return nil, s.Cluster.MembersErr
	}
	if !slices.ContainsFunc(s.activity, func(a *kvdv1.ActivityResponse) bool { return a != nil }) {
		return nil, errors.New("no node has reported its load")
	}
	return a.NamespaceInfos(ctx)
}

// Unknown returns the finding for an error that hides who is reading.
func Unknown(err error) Finding {
	return newFinding(health.Info, "unknown", "Cannot tell who is reading", err.Error())
}
