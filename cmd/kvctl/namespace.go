package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newNamespace(s *settings) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "namespace",
		Aliases: []string{"ns"},
		Short:   "Manage namespaces",
		Long: `A namespace is the unit of access control and memory isolation. Values in an immutable
namespace cannot be overwritten or deleted, so a get needs only one READ.`,
		Args: cliflags.UnknownCommand,
		RunE: cliflags.RequireCommand,
	}
	cmd.AddCommand(newNamespaceCreate(s), newNamespaceSet(s), newNamespaceDrop(s), newNamespaceLs(s), newRotateKeys(s))
	return cmd
}

func newNamespaceCreate(s *settings) *cobra.Command {
	var spec admin.NamespaceSpec
	cmd := &cobra.Command{
		Use:   "create NAME | URL",
		Short: "Create a namespace, or give a URL a name",
		Long: `A URL needs no namespace to be created for it. Giving it a name lets S3 clients use it as a bucket. If
the URL already has a namespace of its own, as for a grant, that keeps its cache.

Without a URL, the namespace stores values in the cluster itself.` + boundaryHelp,
		Example: `  kvctl namespace create embeddings
  kvctl namespace create imagenet --origin s3://bucket/imagenet
  kvctl namespace create s3://bucket/runs --writable
  kvctl namespace create samples --immutable
  kvctl namespace create features --storage-quota 500GiB --evict
  kvctl namespace create scratch --default-ttl 24h
  kvctl namespace create secrets --require-tls`,
		Args: exactArgs("NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case !strings.Contains(args[0], "/"):
				spec.Name = args[0]
			case spec.Origin != "":
				return usagef("with --origin, the argument must be a name instead of a URL")
			default:
				spec.Origin = args[0]
			}
			if spec.DefaultTTL < 0 {
				return usagef("--default-ttl %v: must not be negative", spec.DefaultTTL)
			}
			if spec.Writable && spec.Origin == "" {
				return usagef("--writable requires --origin; a namespace without an origin is always writable")
			}
			if spec.PlaintextReads && !spec.RequireTLS {
				return usagef("--plaintext-reads requires --require-tls")
			}
			return s.withWaitingAdmin(cmd, func(ctx context.Context, a *admin.Client) error {
				ns, err := a.CreateNamespace(ctx, spec)
				if err != nil {
					return err
				}
				return s.printNamespaces(cmd, []admin.Namespace{ns}, nil)
			})
		},
	}
	cmd.Flags().BoolVar(&spec.Immutable, "immutable", false, "forbid overwriting or deleting keys")
	cmd.Flags().BoolVar(&spec.TwoSidedOnly, "two-sided-only", false,
		"disable READs of memory and serve all reads over gRPC")
	cmd.Flags().StringVar(&spec.Origin, "origin", "", "the `URL` that the namespace caches")
	cmd.Flags().BoolVar(&spec.Writable, "writable", false,
		"accept writes and deletes in a namespace with --origin, and repeat them there in the background")
	cmd.Flags().BoolVar(&spec.Evict, "evict", false,
		"keep values in the cache tier, which may evict or lose them; needs --storage-quota")
	addLimitFlags(cmd, &spec)
	cmd.Flags().BoolVar(&spec.RequireTLS, "require-tls", false, "reject requests without TLS, "+
		"and disable unencrypted READs over the network (the verbs transport, or tcp without TLS)")
	cmd.Flags().BoolVar(&spec.PlaintextReads, "plaintext-reads", false,
		"allow unencrypted READs despite --require-tls")
	return cmd
}

// addLimitFlags adds the flags that "namespace create" and "namespace set" share.
func addLimitFlags(cmd *cobra.Command, spec *admin.NamespaceSpec) {
	f := cmd.Flags()
	f.DurationVar(&spec.DefaultTTL, "default-ttl", 0, "default time to live of values (0: no expiration)")
	f.Var((*cliflags.Bytes)(&spec.DirtyLimit), "dirty-limit",
		"how much written data the origin may lack before writes wait for it (0: follows the nodes' drives)")
	f.DurationVar(&spec.RollbackAfter, "rollback-after", 0,
		"roll back, discarding the changes that wait, once a write has been reported lost for this long (0: never)")
	f.Var((*cliflags.Bytes)(&spec.MemoryQuota), "memory-quota",
		"maximum memory that the namespace may use on each node (0: no limit)")
	f.Var((*cliflags.Bytes)(&spec.StorageQuota), "storage-quota",
		"limit on the data stored in the whole cluster, before replication (0: no limit)")
}

// ifChanged returns the value pointer if the flag was set on the command line, and nil otherwise.
func ifChanged[T any](cmd *cobra.Command, flag string, value *T) *T {
	if cmd.Flags().Changed(flag) {
		return value
	}
	return nil
}

func newNamespaceSet(s *settings) *cobra.Command {
	var spec admin.NamespaceSpec
	cmd := &cobra.Command{
		Use:   "set NAME | URL",
		Short: "Change a namespace's limits, default TTL or automatic rollback",
		Long: `Change the given settings and keep the others. Lowering the storage quota deletes keys only if
the namespace was created with --evict.`,
		Example: `  kvctl namespace set imagenet --memory-quota 32GiB
  kvctl namespace set checkpoints --storage-quota 0`,
		Args: exactArgs("NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			update := admin.NamespaceUpdate{
				DefaultTTL:    ifChanged(cmd, "default-ttl", &spec.DefaultTTL),
				MemoryQuota:   ifChanged(cmd, "memory-quota", &spec.MemoryQuota),
				StorageQuota:  ifChanged(cmd, "storage-quota", &spec.StorageQuota),
				DirtyLimit:    ifChanged(cmd, "dirty-limit", &spec.DirtyLimit),
				RollbackAfter: ifChanged(cmd, "rollback-after", &spec.RollbackAfter),
			}
			if update == (admin.NamespaceUpdate{}) {
				return usagef("nothing to change: expected --memory-quota, --storage-quota, --dirty-limit, " +
					"--rollback-after or --default-ttl")
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				ns, err := a.UpdateNamespace(ctx, args[0], update)
				if errors.Is(err, kvd.ErrUnknownNamespace) && objecturl.Is(args[0]) {
					return explainNoNamespace(ctx, a, args[0])
				}
				if err != nil {
					return err
				}
				return s.printNamespaces(cmd, []admin.Namespace{ns}, nil)
			})
		},
	}
	addLimitFlags(cmd, &spec)
	return cmd
}

// explainNoNamespace returns an error that says how to configure a URL at which no namespace begins.
func explainNoNamespace(ctx context.Context, a *admin.Client, rawURL string) error {
	url, err := objecturl.ParseDir(rawURL)
	if err != nil {
		return err
	}
	all, err := a.Namespaces(ctx)
	if err != nil {
		return err
	}
	closest := ""
	for _, ns := range all {
		if strings.HasPrefix(url, ns.Origin) {
			closest = max(closest, ns.Origin)
		}
	}
	remedy := "run kvctl namespace create " + shellword.Quote(url)
	if closest != "" {
		remedy = "to change all of the one that contains it, run kvctl namespace set " + shellword.Quote(closest)
	}
	return fmt.Errorf("%w: none begins at %s; %s with the same flags", kvd.ErrUnknownNamespace, url, remedy)
}

func newNamespaceDrop(s *settings) *cobra.Command {
	var yes, force bool
	cmd := &cobra.Command{
		Use:        "drop NAME | URL",
		SuggestFor: []string{"del", "delete", "rm"},
		Short:      "Delete a namespace and all its keys",
		Long: `Permanently delete a namespace. Its memory and disk space are freed in the background. Objects
in its origin are not affected. Grants stay, so they also apply to a new namespace with the same
name or URL.

The exit code is 4 if the origin lacks some of the namespace's writes. Run kvctl flush first.`,
		Example: `  kvctl namespace drop scratch --yes`,
		Args:    exactArgs("NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := confirm(cmd, yes, "drop namespace "+args[0]+" and all its keys"); err != nil {
				return err
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				drop := a.DropNamespace
				if force {
					drop = a.ForceDropNamespace
				}
				if err := drop(ctx, args[0]); err != nil {
					return err
				}
				result := map[string]any{"name": args[0], "dropped": true}
				return s.printResult(cmd, result, "dropped namespace %s", args[0])
			})
		},
	}
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "skip the confirmation prompt")
	cmd.Flags().BoolVar(&force, "force", false, "discard the writes that the origin does not have yet")
	return cmd
}

func newRotateKeys(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "rotate-keys NAME | URL",
		Short: "Rotate a namespace's memory access keys and close its sessions",
		Long: `Re-register the namespace's memory with new access keys on every node and close its sessions.
Clients reconnect automatically. An unreachable node keeps its old keys and makes the command
fail. Requires admin permission on the namespace.`,
		Args: exactArgs("NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				nodes, err := a.RotateKeys(ctx, args[0])
				if perr := s.printRotated(cmd, nodes); err == nil {
					err = perr
				}
				return err
			})
		},
	}
}

func (s *settings) printRotated(cmd *cobra.Command, nodes []admin.RotateResult) error {
	text := func(err error) string {
		if err == nil {
			return ""
		}
		return err.Error()
	}
	if s.output == "json" {
		type row struct {
			Node     uint64 `json:"node"`
			Address  string `json:"address"`
			Rotated  bool   `json:"rotated"`
			Sessions int    `json:"sessions_closed"`
			Error    string `json:"error,omitempty"`
		}
		rows := []row{}
		for _, n := range nodes {
			rows = append(rows, row{n.NodeID, n.Address, n.Err == nil, n.Sessions, text(n.Err)})
		}
		return printJSON(cmd.OutOrStdout(), rows)
	}
	t := newTable(cmd.OutOrStdout(), "node", "address", "rotated", "sessions closed", "error")
	for _, n := range nodes {
		t.AppendRow([]any{n.NodeID, n.Address, n.Err == nil, n.Sessions, text(n.Err)})
	}
	t.Render()
	return nil
}

func newNamespaceLs(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:        "ls",
		SuggestFor: []string{"list"},
		Aliases:    []string{"list"},
		Short:      "List namespaces with their usage and hit ratios",
		Long: `Sizes are totals for the cluster. STORED counts each key and value once, regardless of
replication. For a namespace with an origin, KEYS counts the origin's objects as of the last
listing, and STORED is the size of the disk tier and what is left to upload. READS breaks down
the bytes read since the nodes started by where they were found. For a namespace that evicts, it
gives the hit rate of all gets since the namespace was created, and the number of evicted values.`,
		Example: `  kvctl namespace ls -o json`,
		Args:    exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				all, err := a.Namespaces(ctx)
				if err != nil {
					return err
				}
				usage, missing, err := a.Usage(ctx)
				if err != nil {
					return err
				}
				if len(missing) > 0 {
					fmt.Fprintf(cmd.ErrOrStderr(), "warning: the usage figures are incomplete: no response from %s\n",
						shortList(missing))
				}
				return s.printNamespaces(cmd, all, usage)
			})
		},
	}
}

type namespaceJSON struct {
	ID            uint32     `json:"id"`
	Name          string     `json:"name"`
	Origin        string     `json:"origin,omitempty"`
	Writable      bool       `json:"writable,omitempty"`
	DirtyLimit    uint64     `json:"dirty_limit_bytes,omitempty"`
	RollbackAfter string     `json:"rollback_after,omitempty"`
	PossibleLoss  string     `json:"possible_loss,omitempty"`
	Immutable     bool       `json:"immutable"`
	OneSided      bool       `json:"one_sided"`
	DefaultTTL    string     `json:"default_ttl,omitempty"`
	MemoryQuota   uint64     `json:"memory_quota_bytes,omitempty"`
	StorageQuota  uint64     `json:"storage_quota_bytes,omitempty"`
	Evict         bool       `json:"evict"`
	RequireTLS    bool       `json:"require_tls"`
	PlainReads    bool       `json:"plaintext_reads"`
	Usage         *usageJSON `json:"usage,omitempty"`
}

type usageJSON struct {
	Keys           uint64 `json:"keys"`
	StoredBytes    uint64 `json:"stored_bytes"`
	MemoryBytes    uint64 `json:"memory_bytes"`
	DiskTierBytes  uint64 `json:"disk_tier_bytes"`
	ReadFromMemory uint64 `json:"memory_read_bytes"`
	ReadFromDisk   uint64 `json:"disk_read_bytes"`
	ReadFromPeer   uint64 `json:"peer_read_bytes"`
	ReadFromOrigin uint64 `json:"origin_read_bytes"`

	// These are present only if the namespace evicts.
	Hits      *uint64 `json:"hits,omitempty"`
	Misses    *uint64 `json:"misses,omitempty"`
	Evictions *uint64 `json:"evictions,omitempty"`

	Backlog *kvd.Backlog `json:"backlog,omitempty"`
}

func newUsageJSON(n admin.Namespace, u admin.Usage) *usageJSON {
	usage := &usageJSON{
		Keys:           u.Keys,
		StoredBytes:    u.StoredBytes,
		MemoryBytes:    u.MemoryBytes,
		DiskTierBytes:  u.DiskTierBytes,
		ReadFromMemory: u.ReadFromMemory,
		ReadFromDisk:   u.ReadFromDisk,
		ReadFromPeer:   u.ReadFromPeer,
		ReadFromOrigin: u.ReadFromOrigin,
		Backlog:        (*kvd.Backlog)(u.Backlog),
	}
	if n.Evict {
		usage.Hits = &u.Hits
		usage.Misses = &u.Misses
		usage.Evictions = &u.Evictions
	}
	return usage
}

// printNamespaces prints each namespace's settings. If usage is not nil, it also prints the usage
// statistics.
func (s *settings) printNamespaces(cmd *cobra.Command, all []admin.Namespace, usage map[uint32]admin.Usage) error {
	if s.output == "json" {
		rows := []namespaceJSON{}
		for _, n := range all {
			row := namespaceJSON{
				ID:            n.ID,
				Name:          n.Name,
				Origin:        n.Origin,
				Immutable:     n.Immutable,
				OneSided:      n.OneSided,
				DefaultTTL:    ttlText(n.DefaultTTL),
				MemoryQuota:   n.MemoryQuota,
				StorageQuota:  n.StorageQuota,
				Evict:         n.Evict,
				RequireTLS:    n.RequireTLS,
				PlainReads:    n.PlaintextReads,
				Writable:      n.Writable,
				DirtyLimit:    n.DirtyLimit,
				RollbackAfter: ttlText(n.RollbackAfter),
				PossibleLoss:  n.PossibleLoss,
			}
			if u, ok := usage[n.ID]; ok {
				row.Usage = newUsageJSON(n, u)
			}
			rows = append(rows, row)
		}
		return printJSON(cmd.OutOrStdout(), rows)
	}
	header := []any{"name", "settings", "keys", "stored", "memory", "reads"}
	if usage == nil {
		header = header[:2]
	}
	t := newTable(cmd.OutOrStdout(), header...)
	for _, n := range all {
		u := usage[n.ID]
		if n.Origin != "" {
			u.StoredBytes = u.DiskTierBytes
		}
		t.AppendRow([]any{
			n.Name, settingsText(n), keysText(n, u),
			storedText(u), humanize.IBytes(u.MemoryBytes), readsText(n, u),
		}[:len(header)])
	}
	t.Render()
	return nil
}

// settingsText lists a namespace's kind and its non-default settings, one per line.
func settingsText(n admin.Namespace) string {
	var lines []string
	add := func(set bool, text string) {
		if set {
			lines = append(lines, text)
		}
	}
	add(n.Origin == "" && !n.Evict, "replicated")
	add(n.Evict, "evicts")
	add(n.Origin == n.Name, "cache")
	add(n.Origin != "" && n.Origin != n.Name, "cache of "+n.Origin)
	add(n.Writable, "writable")
	add(n.PossibleLoss != "", "may have lost writes")
	add(n.DirtyLimit > 0, "dirty limit "+humanize.IBytes(n.DirtyLimit))
	add(n.RollbackAfter > 0, "rolls back "+ttlText(n.RollbackAfter)+" after a loss")
	add(n.Immutable, "immutable")
	add(!n.OneSided, "two-sided only")
	add(n.DefaultTTL > 0, "default TTL "+ttlText(n.DefaultTTL))
	add(n.MemoryQuota > 0, "memory quota "+humanize.IBytes(n.MemoryQuota)+" per node")
	add(n.StorageQuota > 0, "storage quota "+humanize.IBytes(n.StorageQuota))
	add(n.RequireTLS, "TLS required")
	add(n.PlaintextReads, "plaintext READs allowed")
	return strings.Join(lines, "\n")
}

// keysText gives the number of keys, which a cache namespace knows only from its revisions.
func keysText(n admin.Namespace, u admin.Usage) string {
	if n.Origin != "" && u.Keys == 0 {
		return "not listed"
	}
	return humanize.Comma(int64(u.Keys))
}

// storedText gives the stored size and, for a writable cache namespace, what the origin lacks.
func storedText(u admin.Usage) string {
	text := humanize.IBytes(u.StoredBytes)
	if b := u.Backlog; b != nil && b.Changes > 0 {
		text += fmt.Sprintf("\nto upload: %s\noldest: %v", backlogText(kvd.Backlog(*b)), b.Age.Round(time.Second))
	}
	if b := u.Backlog; b != nil && b.Replaced > 0 {
		text += "\nreplaced: " + plural(uint64(b.Replaced), "outside object")
	}
	return text
}

// readsText gives the hit rate of a namespace that evicts. Where its bytes were found would say nothing about
// the gets that found none.
func readsText(n admin.Namespace, u admin.Usage) string {
	if !n.Evict {
		return sourcesText(u)
	}
	var lines []string
	if gets := u.Hits + u.Misses; gets > 0 {
		lines = append(lines, fmt.Sprintf("hits %.0f%% of %s", 100*float64(u.Hits)/float64(gets), plural(gets, "get")))
	}
	if u.Evictions > 0 {
		lines = append(lines, plural(u.Evictions, "eviction"))
	}
	return strings.Join(lines, "\n")
}

func sourcesText(u admin.Usage) string {
	var parts []string
	total := float64(u.ReadFromMemory + u.ReadFromDisk + u.ReadFromPeer + u.ReadFromOrigin)
	add := func(tier string, bytes uint64) {
		if bytes > 0 {
			parts = append(parts, fmt.Sprintf("%s %.0f%%", tier, 100*float64(bytes)/total))
		}
	}
	add("memory", u.ReadFromMemory)
	add("disk", u.ReadFromDisk)
	add("other nodes", u.ReadFromPeer)
	add("origin", u.ReadFromOrigin)
	return strings.Join(parts, ", ")
}

func ttlText(d time.Duration) string {
	if d == 0 {
		return ""
	}
	return d.String()
}
