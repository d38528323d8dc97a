package plugin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/ipc"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// resolveTimeout leaves time to mount within the two minutes that the kubelet waits.
const resolveTimeout = 45 * time.Second

var (
	errNoWrite     = errors.New("the volume is writable")
	errEmptyPrefix = errors.New("no file has the prefix")
)

// resolve returns the mount that a volume needs. It asks the cluster with the pod's own token, so a pod
// joins a mount only if it could have made it, and gets the revision that a tag names now.
func resolve(ctx context.Context, cfg core.Config, v volume) (ipc.Spec, error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	spec := v.Spec
	cfg.Namespace = v.source()
	cfg.Writable = v.Writable
	cfg.Token = v.Token.Text
	cfg.Transport = kvd.TransportGRPC
	cfg.ClientName = "kvd-csi " + v.Account
	c, err := core.Dial(ctx, cfg)
	if err != nil {
		return spec, err
	}
	defer func() { _ = c.Close() }()

	view := c
	if spec.Revision != "" {
		if c.Origin() == "" {
			return spec, fmt.Errorf("%w: only a namespace with an origin has revisions", kvd.ErrUnknownRevision)
		}
		if view, err = c.At(ctx, spec.Revision, core.ForPrefix([]byte(spec.Prefix))); err != nil {
			return spec, err
		}
		spec.Revision = view.Revision()
	}
	empty := true
	first := view.List(ctx, []byte(spec.Prefix), core.Delimiter([]byte("/")), core.Limit(1), core.KeysOnly())
	for _, err := range first {
		if err != nil {
			return spec, err
		}
		empty = false
	}
	spec.Namespace = c.Namespace()
	if v.URL != "" {
		spec.Namespace = strings.TrimSuffix(c.Origin(), "/")
		spec.Prefix = c.Prefix()
	}
	// A job would take a misspelled prefix for an empty dataset. Where kvd takes writes, files may yet come.
	if empty && (v.URL != "" || spec.Prefix != "") && (spec.Revision != "" || !c.Writable()) {
		return spec, fmt.Errorf("%w %q", errEmptyPrefix, spec.Prefix)
	}
	spec.ReadOnly = spec.ReadOnly || !c.Writable()
	if spec.ReadOnly {
		return spec, nil
	}
	// Testing the lock of any key needs write permission, and changes nothing.
	_, err = c.ConflictingLock(ctx, []byte("any"), core.Shared)
	if errors.Is(err, kvd.ErrDenied) {
		return spec, fmt.Errorf("%w, but %w", errNoWrite, err)
	}
	return spec, err
}

// source returns the URL or the namespace that v asks for.
func (v volume) source() string { return cmp.Or(v.URL, v.Spec.Namespace) }

// explain returns the status for a failure to resolve v. The kubelet shows its message as an event.
func explain(v volume, audience string, err error) error {
	namespace := v.source()
	// The chart's next upgrade revokes what its own list lacks.
	grant := func(rights string) string {
		return fmt.Sprintf("add %[2]s:%[3]s to the chart's grants, or if it has none, run kvctl grant %[1]s %[2]s:%[3]s",
			v.Account, namespace, rights)
	}
	code, remedy := codes.Unavailable, "see kvctl cluster health"
	switch {
	case errors.Is(err, kvd.ErrDenied) && v.Token.Text == "":
		code = codes.Unauthenticated
		remedy = fmt.Sprintf("give the driver KVD_CA, and list the audience %q in the CSIDriver's tokenRequests", audience)
	case errors.Is(err, errNoWrite):
		code, remedy = codes.PermissionDenied, "set readOnly: true on the volume, or "+grant("read,write")
	case errors.Is(err, kvd.ErrDenied) && v.Spec.ReadOnly:
		code, remedy = codes.PermissionDenied, grant("read")
	case errors.Is(err, kvd.ErrDenied):
		code, remedy = codes.PermissionDenied, grant("read,write")+"; a read-only volume needs only read"
	case errors.Is(err, kvd.ErrUnknownNamespace):
		code, remedy = codes.NotFound, `set the attribute "namespace" to a name from kvctl namespace ls`
	case errors.Is(err, kvd.ErrUnknownRevision):
		code, remedy = codes.NotFound, `set the attribute "revision" to a tag or an ID from kvctl revisions -n `+namespace
	case v.URL != "" && (errors.Is(err, errEmptyPrefix) || errors.Is(err, kvd.ErrInvalid) ||
		errors.Is(err, kvd.ErrOrigin)):
		code, remedy = codes.InvalidArgument, `check the attribute "url"`
	case errors.Is(err, errEmptyPrefix), errors.Is(err, kvd.ErrNotListed):
		code, remedy = codes.NotFound, `set the attribute "prefix" to a directory from kvctl ls -n `+namespace
	}
	return status.Errorf(code, "mount %s as service account %s: %v; %s", namespace, v.Account, err, remedy)
}
