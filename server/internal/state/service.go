package state

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	waiting  = kvdv1.StateLease_STATUS_WAITING
	held     = kvdv1.StateLease_STATUS_HELD
	replaced = kvdv1.StateLease_STATUS_REPLACED

	// saveTimeout is how long a change of a namespace, token or tag waits to be saved in the
	// bucket, if its caller has no earlier deadline.
	saveTimeout = 30 * time.Second
	// cleanTimeout is the longest time for which the state delays a flush. With the default lease,
	// it outlasts the permit of a node that does not answer.
	cleanTimeout = 3 * time.Second
	// stopTimeout is how long a stopping node waits for the leader's last save to the bucket, in
	// addition to the time that the nodes' permits to write take to end.
	stopTimeout = 3 * time.Second
)

// Members describes the cluster's nodes. membership.Manager implements it.
type Members interface {
	// Address returns the address that this node advertises.
	Address() string
	// Connected reports whether this node is connected to another.
	Connected(node uint64) bool
}

// Leadership moves the leadership of the meta group. cluster.Cluster implements it.
type Leadership interface {
	// TransferMetaLeader hands the meta group, which this node must lead, to another voter.
	TransferMetaLeader(context.Context, raft.NodeID) error
}

// Queues reads the upload queues of writable namespaces. kv.Queues implements it.
type Queues interface {
	// CheckClean returns nil if the origin has every write to a namespace that was committed before
	// the call.
	CheckClean(ctx context.Context, namespace uint32) error
	// LastRollback returns the number of a namespace's latest rollback, or zero.
	LastRollback(ctx context.Context, namespace uint32) (uint64, error)
	// Losses returns a namespace's record of discarded keys.
	Losses(ctx context.Context, namespace uint32) (fsm.Losses, error)
	// RestoreLosses adds to that record.
	RestoreLosses(context.Context, *kvdv1.RestoreLossesRequest) error
}

// Config configures a Service. All fields are required.
type Config struct {
	// Settings say where this node was told to save the cluster's state. Once the cluster has
	// recorded a place, the node uses that one.
	Settings Settings
	// LeaseDuration is how long a new cluster must see no renewal by the old one before it takes
	// over the right to upload.
	LeaseDuration time.Duration
	// RequestLifetime is how long an origin may still apply a request of a cluster that has lost
	// the lease.
	RequestLifetime time.Duration

	NodeID uint64
	Spec   *kvdv1.ClusterSpec

	Members    Members
	Meta       *meta.Client
	Leader     Leadership
	StateLease *meta.StateLease
	Catalogs   *catalog.Store
	Queues     Queues
	Dialer     peer.Dialer

	Life   *lifecycle.State
	Logger *slog.Logger
}

// Name returns the URL under which the cluster saves its state, or under which this node's
// setting asks it to. It returns "" if there is neither.
func Name(setting string, spec *kvdv1.ClusterSpec, lease *meta.StateLease) string {
	return cmp.Or(recordedName(spec, lease.Get()), setting, lease.Get().GetName())
}

// recordedName returns the name of the state that the cluster is bound to, or "" if it may choose
// one. That is so for a cluster that was replaced, whose state now belongs to another, and at first
// for one that "kvd recover" has built.
func recordedName(spec *kvdv1.ClusterSpec, lease *kvdv1.StateLease) string {
	switch {
	case lease.GetClusterId() != spec.GetClusterId():
		return spec.GetState()
	case lease.GetStatus() == replaced:
		return ""
	}
	return cmp.Or(lease.GetName(), spec.GetState())
}

func (c *Config) name() string { return Name(c.Settings.Name, c.Spec, c.StateLease) }

// hasState reports whether the cluster's writes and uploads depend on a state. One that is added to
// a running cluster counts only once a leader has recorded it, so that all nodes agree.
func (c *Config) hasState() bool {
	return c.Spec.GetState() != "" || c.StateLease.Get().GetName() != ""
}

// checkSetting returns an error that wraps ErrInvalid if this node was given another state than the
// one that its cluster has recorded.
func (c *Config) checkSetting() error {
	if c.Settings.Name == "" || c.Settings.Name == c.name() {
		return nil
	}
	return fmt.Errorf("--state %s %w: this server's cluster keeps its state in %s; start it with --state %[3]s",
		c.Settings.Name, ErrInvalid, c.name())
}

// leaseStatus returns whether this cluster waits for the lease, holds it or has lost it to another
// cluster, as far as this node knows. It returns zero if the meta group has recorded no status for
// this cluster and state.
func (c *Config) leaseStatus() kvdv1.StateLease_Status {
	lease := c.StateLease.Get()
	if lease.GetName() != c.name() || lease.GetClusterId() != c.Spec.GetClusterId() {
		return kvdv1.StateLease_STATUS_UNSPECIFIED
	}
	return lease.GetStatus()
}

// restored reports whether the cluster has loaded the state that it was created with.
func (c *Config) restored() bool { return c.StateLease.Restored(c.Spec) }

func (c *Config) renewInterval() time.Duration { return c.LeaseDuration / 4 }

func (c *Config) permitDuration() time.Duration { return c.LeaseDuration / 8 }

// checkLeaseHeld returns a status error unless the cluster has taken the lease and is not known to
// have lost it to another cluster. It does not check that the lease is still valid; only a permit
// shows that.
func (c *Config) checkLeaseHeld() error {
	switch c.leaseStatus() {
	case held:
		return nil
	case replaced:
		return errReplaced(c.name(), c.StateLease.Get().GetLeaseHolder())
	case waiting:
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_AWAITING_LEASE, c.permitDuration()/8,
			"this cluster only serves reads until the lease on state %s has run out, which %s had last; "+
				"see kvctl cluster health",
			c.name(), c.StateLease.Get().GetLeaseHolder())
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_AWAITING_LEASE, c.permitDuration()/8,
		"this cluster only serves reads until it has taken the lease on state %s; see kvctl cluster health", c.name())
}

func errReplaced(name, other string) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_REPLACED,
		"this cluster was replaced by %s, which now holds state %s; use that cluster, and stop this one", other, name)
}

// Service is a node's access to the cluster's state, the metadata and lease that it keeps in a
// bucket. It implements kvdv1.StateServer. In a cluster without a state, it permits everything. Its
// errors are status errors, unless a method says otherwise.
type Service struct {
	kvdv1.UnimplementedStateServer
	cfg     Config
	digests specDigests
	// term is nil while this node does not lead the meta group.
	term atomic.Pointer[leaderTerm]

	mu      sync.Mutex
	permits map[uint32]*permit // by namespace ID
}

// New returns a Service. On a node that can lead the meta group, the caller must call Run.
func New(cfg Config) *Service {
	cfg.Logger = logutil.RateLimited(cfg.Logger)
	return &Service{cfg: cfg, digests: digestSpec(cfg.Spec), permits: map[uint32]*permit{}}
}

// CheckSetting returns an error that wraps ErrInvalid if this node was given another state than the
// one that its cluster has recorded, as far as the node knows.
func (s *Service) CheckSetting() error { return s.cfg.checkSetting() }

// Restored reports whether the cluster has loaded its saved state from the bucket. Until then, it
// must not tell a client that a token, namespace or revision does not exist.
func (s *Service) Restored() bool { return s.cfg.restored() }

// AwaitRestored waits until the cluster has loaded its saved state. It returns the node's fatal
// error if the state is invalid.
func (s *Service) AwaitRestored(ctx context.Context) error {
	done := func() bool { return s.Restored() || s.cfg.Life.Err() != nil }
	for !s.Restored() {
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		// Await's error is not needed, because the loop checks each reason to stop itself.
		_ = s.cfg.Meta.Await(attempt, done)
		cancel()
		if err := cmp.Or(s.cfg.Life.Err(), ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}

// CheckOrigin returns an error if the origin of a new namespace overlaps the prefix of a saved
// cluster state, which the namespace's clients must not be able to read or write.
func (s *Service) CheckOrigin(ns *kvdv1.NamespaceInfo) error {
	return checkNoOverlap(s.cfg.name(), ns)
}

// CheckChange returns an error unless the cluster may change namespaces, tokens and tags.
func (s *Service) CheckChange() error {
	if !s.cfg.hasState() {
		return nil
	}
	return s.cfg.checkLeaseHeld()
}

// CheckRevocation returns an error if tokens must not be revoked now. A cluster that is still to
// take over a saved state will replace its tokens with those in the bucket, which would undo the
// revocation. At all other times revocation is allowed, even if the cluster has lost its lease.
func (s *Service) CheckRevocation() error {
	recovered := s.cfg.Spec.GetRecoveredFrom() != ""
	linked := s.cfg.StateLease.Get().GetClusterId() == s.cfg.Spec.GetClusterId()
	if s.cfg.leaseStatus() == waiting || (recovered && !linked) {
		return s.CheckChange()
	}
	return nil
}

// AwaitSaved waits until the bucket has the cluster's current namespaces and tokens. If namespace
// is not zero, it also waits for that namespace's revisions and tags to be saved. It gives up
// before ctx's deadline, so that the client gets REASON_NOT_SAVED instead of a timeout.
func (s *Service) AwaitSaved(ctx context.Context, namespace uint32) error {
	if !s.cfg.hasState() {
		return nil
	}
	limit := timeLimit(ctx, saveTimeout)
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	req := &kvdv1.SaveStateRequest{NamespaceId: namespace}
	_, err := callLeader(ctx, &s.cfg, limit, kvdv1.State_Save_FullMethodName, req, s.Save)
	if err == nil {
		return nil
	}
	cause := rpcerr.Item(err).GetMessage()
	if ctx.Err() != nil {
		cause = "saving it takes longer than " + limit.Round(100*time.Millisecond).String()
	}
	remedy := "the meta group's leader saves it, and kvctl cluster health reports the state until it has caught up"
	if s.cfg.leaseStatus() == replaced {
		remedy = "make the change there too"
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_SAVED,
		"the change is in effect, but state %s does not have it, so a successor would lack it: %s; %s",
		s.cfg.name(), cause, remedy)
}

// ReportClean asks the leader to take a namespace whose upload queue is empty off the dirty list,
// and waits for up to cleanTimeout. A failure is only logged: the origin has the writes either way,
// and the leader also takes the namespace off the list once it has been idle.
func (s *Service) ReportClean(ctx context.Context, namespace uint32) {
	if !s.cfg.hasState() || s.cfg.leaseStatus() != held {
		return
	}
	limit := timeLimit(ctx, cleanTimeout)
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	// The leader would recall this node's permit too, but it cannot wait for a request that has yet to
	// reach it. Such a request would put the namespace back on the list.
	err := s.giveBack(ctx, namespace)
	if err == nil {
		req := &kvdv1.MarkCleanRequest{NamespaceId: namespace}
		_, err = callLeader(ctx, &s.cfg, limit, kvdv1.State_MarkClean_FullMethodName, req, s.MarkClean)
	}
	if err != nil {
		s.cfg.Logger.Debug("a flushed namespace stays on the state's dirty list for now",
			"namespace", namespace, "err", rpcerr.Item(err).GetMessage())
	}
}

// timeLimit returns limit, or less if that leaves too little time to answer before ctx's deadline.
func timeLimit(ctx context.Context, limit time.Duration) time.Duration {
	if end, ok := ctx.Deadline(); ok {
		return min(limit, time.Until(end)*3/4)
	}
	return limit
}

// Leave tells the meta group's leader that this server is about to stop, and waits briefly for the
// leader to save the state.
func (s *Service) Leave(ctx context.Context) {
	if !s.cfg.hasState() || s.cfg.leaseStatus() != held || s.cfg.Meta.Group.Status().Leader == 0 {
		return
	}
	req := &kvdv1.StopRequest{NodeId: s.cfg.NodeID}
	limit := stopTimeout + s.cfg.permitDuration()
	if _, err := callLeader(ctx, &s.cfg, limit, kvdv1.State_Stop_FullMethodName, req, s.Stop); err != nil {
		s.cfg.Logger.Warn("could not confirm that the state is saved; a successor may have to wait for the lease",
			"err", rpcerr.Item(err).GetMessage())
	}
}

// callLeader calls a method of the State service on the meta group's leader, which may be this
// node.
func callLeader[Req, Resp any](
	ctx context.Context, cfg *Config, limit time.Duration,
	method string, req *Req, handler func(context.Context, *Req) (*Resp, error),
) (*Resp, error) {
	return router.Call(ctx, cfg.Meta.Router, router.Route{Timeout: limit, Unrepeatable: true}, method, req, handler)
}

// Status describes the state and the lease, for health checks. It returns nil if the cluster is not
// configured to save its state.
func (s *Service) Status() *kvdv1.StateStatus {
	if s.cfg.name() == "" {
		return nil
	}
	status := s.termStatus()
	status.Unused = !s.cfg.hasState()
	status.Lease = &kvdv1.StateLease{
		Name:        s.cfg.name(),
		Status:      s.cfg.leaseStatus(),
		LeaseHolder: s.cfg.StateLease.Get().GetLeaseHolder(),
	}
	return status
}

// Permit implements kvdv1.StateServer. It lets a node briefly write to and upload a namespace.
func (s *Service) Permit(ctx context.Context, req *kvdv1.PermitRequest) (resp *kvdv1.PermitResponse, err error) {
	err = s.withTerm(ctx, func(ctx context.Context, t *leaderTerm) error {
		resp, err = t.permit(ctx, req.GetNamespaceId(), req.GetNodeId())
		return err
	})
	return resp, err
}

// Recall implements kvdv1.StateServer. It gives back this node's permit for a namespace.
func (s *Service) Recall(ctx context.Context, req *kvdv1.RecallRequest) (*kvdv1.RecallResponse, error) {
	return &kvdv1.RecallResponse{}, toStatus(s.giveBack(ctx, req.GetNamespaceId()))
}

// MarkClean implements kvdv1.StateServer. It takes a fully uploaded namespace off the dirty list.
func (s *Service) MarkClean(ctx context.Context, req *kvdv1.MarkCleanRequest) (*kvdv1.MarkCleanResponse, error) {
	err := s.withTerm(ctx, func(ctx context.Context, t *leaderTerm) error {
		return t.markClean(ctx, req.GetNamespaceId())
	})
	return &kvdv1.MarkCleanResponse{}, toStatus(err)
}

// Save implements kvdv1.StateServer. It returns once the bucket has the current metadata.
func (s *Service) Save(ctx context.Context, req *kvdv1.SaveStateRequest) (*kvdv1.SaveStateResponse, error) {
	err := s.withTerm(ctx, func(ctx context.Context, t *leaderTerm) error {
		return t.awaitSaved(ctx, req.GetNamespaceId())
	})
	return &kvdv1.SaveStateResponse{}, toStatus(err)
}

// Stop implements kvdv1.StateServer. It saves the cluster's state before a server stops.
func (s *Service) Stop(ctx context.Context, req *kvdv1.StopRequest) (*kvdv1.StopResponse, error) {
	err := s.withTerm(ctx, func(ctx context.Context, t *leaderTerm) error {
		return t.stop(ctx, req.GetNodeId())
	})
	return &kvdv1.StopResponse{}, toStatus(err)
}

// Probe implements kvdv1.StateServer. It checks that this node can use the bucket location in which
// the cluster saves its metadata (--state).
func (s *Service) Probe(ctx context.Context, _ *kvdv1.ProbeStateRequest) (*kvdv1.ProbeStateResponse, error) {
	resp, err := probe(ctx, &s.cfg)
	return resp, toStatus(err)
}

// toStatus converts the error of a save to a status error. The caller may retry after a change of
// leader or a lost race to append a record. Any other error becomes REASON_NOT_SAVED, which is
// final.
func toStatus(err error) error {
	switch {
	case err == nil, rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_LEADER:
		return err
	case errors.Is(err, errSuperseded):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "%v", err)
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_SAVED, "%s", rpcerr.Item(err).GetMessage())
}
