package readthrough

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// checkTimeout limits the check of a new namespace's origin. It is shorter than meta.Timeout, for
// which the caller waits, so that the caller learns the cause of a failure.
const checkTimeout = 4 * time.Second

// checkTime returns the timeout for checking the origin of a new namespace. The first write to a
// store can take long, for example to allocate a volume, so a writable origin gets all of the
// caller's time except for a second in which to answer.
func checkTime(ctx context.Context, ns *kvdv1.NamespaceInfo) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok || !ns.GetWritable() {
		return checkTimeout
	}
	return max(checkTimeout, time.Until(deadline)-time.Second)
}

// meteredOrigin wraps a namespace's origin with metrics and logs. Namespaces never share one, so
// that the limits and outages of one namespace do not affect another.
type meteredOrigin struct {
	raw    *origin.Origin
	counts *namespaceMetrics
	log    *slog.Logger
}

// reserve waits until the origin may have n more bytes in flight for a key or a prefix.
func (s *meteredOrigin) reserve(ctx context.Context, key string, n int) (release func(), err error) {
	defer s.counts.pending.begin(s.counts.name)()
	return s.raw.For(ctx).Reserve(ctx, key, n)
}

// logIfSlow logs the trace of a read of an object if it was slow. The read waits in these phases: for
// "memory", for the origin's "response", for the "transfer" of the data, and for the "cache" to take it.
func (s *meteredOrigin) logIfSlow(key string, trace *logutil.Trace) {
	if trace.Elapsed() >= logutil.SlowFetch {
		s.log.Warn("slow read from the origin",
			slog.String("origin", s.raw.URL()),
			slog.String("key", key),
			trace.Attr())
	}
}

func (s *meteredOrigin) stat(ctx context.Context, key string) (origin.Object, error) {
	defer s.counts.pending.begin(s.counts.name)()
	obj, err := s.raw.For(ctx).Stat(ctx, key)
	return obj, s.recordFailure(ctx, err)
}

func (s *meteredOrigin) currentSnapshot(ctx context.Context) (string, error) {
	defer s.counts.pending.begin(s.counts.name)()
	name, err := s.raw.For(ctx).CurrentSnapshot(ctx)
	return name, s.recordFailure(ctx, err)
}

func (s *meteredOrigin) readRange(
	ctx context.Context, obj origin.Object, off int64, n int, alloc func(origin.Object) []byte,
) error {
	defer s.counts.pending.begin(s.counts.name)()
	start := time.Now()
	if err := s.raw.For(ctx).ReadRange(ctx, obj, off, n, alloc); err != nil {
		return s.recordFailure(ctx, err)
	}
	s.countRead(start, n)
	return nil
}

func (s *meteredOrigin) readFirst(
	ctx context.Context, key string, n int, alloc func(size int) []byte,
) (origin.Object, []byte, error) {
	defer s.counts.pending.begin(s.counts.name)()
	start := time.Now()
	obj, data, err := s.raw.For(ctx).ReadFirst(ctx, key, n, alloc)
	if err != nil {
		return origin.Object{}, nil, s.recordFailure(ctx, err)
	}
	s.countRead(start, len(data))
	return obj, data, nil
}

// Scan implements Scanner.
func (s *meteredOrigin) Scan(ctx context.Context, prefix string, shallow bool) iter.Seq2[origin.Object, error] {
	return s.observe(ctx, s.raw.For(ctx).Scan(ctx, prefix, shallow))
}

// HasSnapshots implements Origin.
func (s *meteredOrigin) HasSnapshots(ctx context.Context) bool { return s.raw.For(ctx).HasSnapshots() }

func (s *meteredOrigin) list(ctx context.Context, prefix, after string) iter.Seq2[origin.Object, error] {
	return s.observe(ctx, s.raw.For(ctx).List(ctx, prefix, after))
}

func (s *meteredOrigin) listDir(ctx context.Context, prefix, after string) iter.Seq2[origin.Object, error] {
	return s.observe(ctx, s.raw.For(ctx).ListDir(ctx, prefix, after))
}

// observe wraps a listing so that its waits and failures appear in the metrics and the log.
func (s *meteredOrigin) observe(
	ctx context.Context, objects iter.Seq2[origin.Object, error],
) iter.Seq2[origin.Object, error] {
	return func(yield func(origin.Object, error) bool) {
		watched := s.counts.pending.watch(s.counts.name, objects)
		watched(func(o origin.Object, err error) bool { return yield(o, s.recordFailure(ctx, err)) })
	}
}

func (s *meteredOrigin) countRead(start time.Time, bytes int) {
	s.counts.originLatency.Observe(time.Since(start).Seconds())
	s.counts.originBytes.Add(float64(bytes))
}

// recordFailure counts and logs err if the origin caused it. It always returns err.
func (s *meteredOrigin) recordFailure(ctx context.Context, err error) error {
	if err == nil || ctx.Err() != nil || !origin.IsFault(err) {
		return err
	}
	s.counts.originErrors.Inc()
	if stack := syncutil.PanicStack(err); stack != "" {
		s.log.Error("origin request panicked", "err", err, "stack", stack)
	} else {
		s.log.Warn("origin request failed", "err", err)
	}
	return err
}

// CheckOrigin returns a status error unless this node can use the origin of a new namespace.
func (s *Service) CheckOrigin(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	return s.check(ctx, ns, func(ctx context.Context, o *origin.Origin) error {
		if ns.GetWritable() {
			return o.CheckWritable(ctx)
		}
		return o.Check(ctx)
	})
}

// CheckURL returns a status error unless this node can read url through a new namespace at root. The URL may
// have no objects, and for a writer, the root may be a directory that does not exist yet.
func (s *Service) CheckURL(ctx context.Context, root, url string, writable bool) error {
	return s.check(ctx, &kvdv1.NamespaceInfo{Origin: root}, func(ctx context.Context, o *origin.Origin) error {
		err := o.CheckPrefix(ctx, url[len(root):])
		if errors.Is(err, origin.ErrEmpty) || (writable && errors.Is(err, origin.ErrNoDir)) {
			return nil
		}
		if o.TimedOut(err) && bucketName(root) != "" {
			// The bucket may be slow, or have lost the request. Reads have the time to find out.
			s.cfg.Logger.Warn("accepting an origin without checking it", "err", err)
			return nil
		}
		return err
	})
}

// PrepareDir implements ownership.Origins.
func (s *Service) PrepareDir(
	ctx context.Context, ns *kvdv1.NamespaceInfo, dir string, all []*kvdv1.NamespaceInfo,
) error {
	part := writablePart(ns, dir)
	// The directory is opened by its own URL below, which confines links only to the store.
	err := s.check(ctx, ns, func(ctx context.Context, o *origin.Origin) error {
		if err := o.CheckLinks(ctx, dir, origin.PutChange); err != nil {
			return fmt.Errorf("%w: write to %s: %w", origin.ErrDenied, part.GetOrigin(), err)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := s.CheckOrigin(ctx, part); err != nil {
		return err
	}
	alias, err := s.FindAlias(ctx, part, all)
	if err != nil {
		return err
	}
	if alias != nil {
		return rpcerr.Invalid("%s is already written under another URL, such as through a symbolic link, "+
			"and neither would see the other's writes; use that URL", part.GetOrigin())
	}
	id := s.MarkID(part.GetOrigin())
	return s.check(ctx, part, func(ctx context.Context, o *origin.Origin) error { return o.Mark(ctx, id) })
}

// writablePart describes a directory of ns as a writable namespace.
func writablePart(ns *kvdv1.NamespaceInfo, dir string) *kvdv1.NamespaceInfo {
	part := proto.CloneOf(ns)
	part.Origin += dir
	part.Writable = true
	return part
}

// check calls f with the origin of a new namespace, limits its time, and converts its error to a
// status error.
func (s *Service) check(
	ctx context.Context, ns *kvdv1.NamespaceInfo, f func(context.Context, *origin.Origin) error,
) error {
	o, err := s.OpenOrigin(ns)
	if err != nil {
		return rpcerr.Invalid("%s", rpcerr.Item(err).GetMessage())
	}
	defer o.Close()
	timeout := checkTime(ctx, ns)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if ns.GetWritable() {
		o.FitTimeouts(timeout)
	}
	checked := o.For(ctx)
	hasWorked := checked.HasWorked()
	// One request without an answer looks like an outage, since there are no others.
	ctx = origin.WithRetryPolicy(ctx, func(_ time.Duration, err error) bool { return checked.TimedOut(err) })
	err = f(ctx, checked)
	node := fmt.Sprintf("node %d: ", s.cfg.NodeID)
	if s.cfg.Local {
		node = ""
	}
	if checked.TimedOut(err) && hasWorked {
		err = fmt.Errorf("%s: %w: no response within %v", ns.GetOrigin(), origin.ErrOutage, timeout.Round(time.Second))
	}
	isOutage := errors.Is(err, origin.ErrUnavailable) && hasWorked
	switch {
	case err == nil:
		return nil
	case errors.Is(err, errUncompared):
		return errUncompared
	case errors.Is(err, origin.ErrRateLimited) && !ns.GetWritable():
		// The origin may keep throttling requests for longer than the creation of a namespace can
		// wait, so accept it unchecked. If it is misconfigured, later reads will report that,
		// because they do wait until the throttling ends.
		s.cfg.Logger.Warn("accepting an origin without checking it", "err", err)
		return nil
	case isOutage, errors.Is(err, origin.ErrTransient), errors.Is(err, origin.ErrRateLimited):
		// The store has worked, so its configuration is no mistake, and the caller should retry.
		return ToStatus(fmt.Errorf("%s%w", node, err))
	case errors.Is(err, origin.ErrDenied):
		return ToStatus(fmt.Errorf("%s%w", node, err))
	case errors.Is(err, origin.ErrFull):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_FULL, "%s%v", node, err)
	case origin.IsFault(err):
		// The origin does not respond properly. That may be an outage, but a mistyped endpoint
		// looks the same. Report a misconfiguration, because callers retry
		// REASON_ORIGIN_UNAVAILABLE, which would never help with a mistyped endpoint.
		return rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED, "%s%v", node, err)
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED,
		"%sorigin %s was not listed within %v; check the network or mount between the node and the origin, "+
			"and the provider of its credentials",
		node, ns.GetOrigin(), timeout.Round(time.Second))
}

// MarkOrigin writes a hidden marker object to the origin of a writable namespace that has just been
// created. Nodes check for the marker before they upload. Without it, a node on which the origin's
// path leads to a different directory would upload to the wrong place. Only one node may call
// MarkOrigin. It returns a status error.
func (s *Service) MarkOrigin(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	o, err := s.OpenOrigin(ns)
	if err != nil {
		return err
	}
	defer o.Close()
	// The namespace has already been created, and nodes may refuse to upload to its origin unless
	// they find the hidden object that identifies it. That object is therefore written even if the
	// caller has canceled the request.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), checkTime(ctx, ns))
	defer cancel()
	if err := o.Mark(ctx, s.MarkID(ns.GetOrigin())); err != nil {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED,
			"node %d: %v; %s exists but may be unable to upload, so drop it and create it again",
			s.cfg.NodeID, err, objecturl.Describe(ns.GetName()))
	}
	return nil
}

// MarkID returns the ID of the hidden object that marks the directory with a URL. It is the same in all
// namespaces of the cluster and its successors, so that they leave only one. It is derived from the
// cluster's hash seed, and is hashed so that it does not reveal the seed.
func (s *Service) MarkID(url string) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "mark %d %s", s.cfg.Cluster.GetHashSeed(), url))
	return fmt.Sprintf("%x", sum[:8])
}

// OriginFaults describes the origins that this node cannot use at present, by namespace.
func (s *Service) OriginFaults() []*kvdv1.OriginFault {
	s.mu.Lock()
	defer s.mu.Unlock()
	var faults []*kvdv1.OriginFault
	for _, o := range s.mu.origins {
		if f := o.Fault(); f != nil {
			faults = append(faults, describeFault(o.namespace, o.URL(), f))
		}
	}
	slices.SortFunc(faults, func(a, b *kvdv1.OriginFault) int { return cmp.Compare(a.Namespace, b.Namespace) })
	return faults
}

func describeFault(namespace, url string, f *origin.Fault) *kvdv1.OriginFault {
	return &kvdv1.OriginFault{
		Namespace:  namespace,
		Origin:     url,
		Cause:      ItemError(f.Err).GetMessage(),
		DurationMs: uint64(f.Duration.Milliseconds()),
	}
}

// Close closes the origins. Call it when no request or job is running.
func (s *Service) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range s.mu.origins {
		_ = o.Close()
	}
	s.saveStamps()
	s.stamps.close()
}
