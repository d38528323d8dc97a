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
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newNamespace(s *settings) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "namespace",
		Aliases: []string{"ns"},
		Short:   "Manage namespaces",
		Long: `A namespace is the unit of access control and memory isolation. The values in an
immutable namespace cannot be overwritten or deleted, so a get there needs only
one READ.`,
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
		Long: `Create a namespace. Without a URL, the namespace stores its values in the
cluster itself.

You can use a URL without creating a namespace for it. Giving the URL a name
lets S3 clients use the name as a bucket. If the URL already has a namespace of
its own, for example because of a grant, that namespace keeps its cache.` + boundaryHelp,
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
		"accept writes and deletes in a namespace with --origin, and upload them in the background")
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
		"how much written data may await upload before further writes wait (0: derived from the nodes' drives)")
	f.DurationVar(&spec.RollbackAfter, "rollback-after", 0,
		"once a write has been reported lost for this long, discard it and the changes that wait for it (0: never)")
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
		Long: `Change the given settings, and keep the other settings. Lowering the storage
quota deletes keys only if the namespace was created with --evict.`,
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
	var yes, force, keepGrants bool
	cmd := &cobra.Command{
		Use:        "drop NAME | URL",
		SuggestFor: []string{"del", "delete", "rm"},
		Short:      "Delete a namespace and all its keys",
		Long: `Permanently delete a namespace. Its memory and disk space are freed in the
background. The objects in its origin are not affected.

The command removes the grants on the namespace's name, and lists them, because
they would apply to the next namespace of that name. A token keeps its other
grants, and is revoked if it has none. Grants on URLs and on * stay.

The exit code is 4 if the origin lacks some of the namespace's writes. In that
case, run kvctl flush first.`,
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
				// The grants go first, so that they cannot outlast the namespace if this command is killed.
				var removed []admin.Token
				if !keepGrants {
					var err error
					removed, err = a.RemoveGrants(ctx, args[0], force)
					if err != nil {
						return err
					}
				}
				rows, lines := describeRemoved(removed)
				if err := drop(ctx, args[0]); err != nil {
					for _, line := range lines {
						terminal.Fprintln(cmd.ErrOrStderr(), line)
					}
					return err
				}
				result := map[string]any{"name": args[0], "dropped": true, "removed_grants": rows}
				return s.printResult(cmd, result, "%s", append(lines, "dropped namespace "+args[0]))
			})
		},
	}
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "skip the confirmation prompt")
	cmd.Flags().BoolVar(&force, "force", false, "discard the writes that the origin does not have yet")
	cmd.Flags().BoolVar(&keepGrants, "keep-grants", false, "keep the grants on the name for its next namespace")
	return cmd
}

// describeRemoved lists the grants that tokens have lost, for JSON and as lines of text.
func describeRemoved(tokens []admin.Token) (rows []tokenJSON, lines terminal.Multiline) {
	rows = []tokenJSON{}
	for _, t := range tokens {
		row := tokenRow(t)
		rows = append(rows, row)
		grants := strings.Join(row.Grants, " ")
		lines = append(lines, fmt.Sprintf("removed the grant %s of %s (ID %s)", grants, row.Name, row.ID))
	}
	return rows, lines
}

func newRotateKeys(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "rotate-keys NAME | URL",
		Short: "Rotate a namespace's memory access keys and close its sessions",
		Long: `Register the namespace's memory with new access keys on every node, and close
the namespace's sessions. Clients reconnect automatically. A node that is
unreachable keeps its old keys, and makes the command fail. Requires admin
permission on the namespace.`,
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
	out := s.textOut(cmd)
	t := out.Table(terminal.Number("NODE"), terminal.Text("ADDRESS"), terminal.Word("ROTATED"),
		terminal.Number("SESSIONS CLOSED"))
	for _, n := range nodes {
		t.Append(n.NodeID, n.Address, n.Err == nil, n.Sessions)
	}
	err := t.Flush()
	for _, n := range nodes {
		if n.Err != nil {
			terminal.Fprintf(out, "node %d: %v\n", n.NodeID, n.Err)
		}
	}
	return err
}

func newNamespaceLs(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:        "ls",
		SuggestFor: []string{"list"},
		Aliases:    []string{"list"},
		Short:      "List namespaces with their usage and hit ratios",
		Long: `List the namespaces with their usage. Sizes are totals for the cluster. -o wide
adds each namespace's memory and settings.

  KEYS    the number of keys; for a namespace with an origin, the number of
          the origin's objects as of the last listing
  STORED  the size of the keys and values, each counted once regardless of
          replication; for a namespace with an origin, the size of the disk tier
  READS   where the bytes were found that clients have read since the nodes
          started; for a namespace that evicts, the hit rate of all gets since
          the namespace was created, and the number of evicted values

The lines below the table say what is left to upload to each origin.`,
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
					terminal.Fprintf(cmd.ErrOrStderr(), "warning: the usage figures are incomplete: no response from %s\n",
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
	if usage == nil {
		return printSettings(s.textOut(cmd), all)
	}
	return printUsage(s.textOut(cmd), all, usage)
}

func printSettings(out *terminal.Writer, all []admin.Namespace) error {
	t := out.Table(terminal.Text("NAME"), terminal.Text("SETTINGS"))
	for _, n := range all {
		t.Append(n.Name, append(terminal.Multiline{kindText(n)}, settingsOf(n)...))
	}
	return t.Flush()
}

func printUsage(out *terminal.Writer, all []admin.Namespace, usage map[uint32]admin.Usage) error {
	t := out.Table(terminal.Text("NAME"), terminal.Text("KIND"), terminal.Number("KEYS"), terminal.Number("STORED"),
		terminal.Number("MEMORY").Wide(), terminal.Text("READS"), terminal.Text("SETTINGS").Wide())
	var notes []string
	for _, n := range all {
		u := usage[n.ID]
		if n.Origin != "" {
			u.StoredBytes = u.DiskTierBytes
		}
		t.Append(n.Name, kindText(n), keysText(n, u), humanize.IBytes(u.StoredBytes), humanize.IBytes(u.MemoryBytes),
			readsText(n, u), strings.Join(settingsOf(n), ", "))
		if text := writesText(n, u); text != "" {
			notes = append(notes, n.Name+": "+text)
		}
	}
	err := t.Flush()
	for _, note := range notes {
		terminal.Fprintln(out, note)
	}
	return err
}

func kindText(n admin.Namespace) string {
	switch {
	case n.Evict:
		return "evicts"
	case n.Origin == "":
		return "replicated"
	case n.Origin == n.Name:
		return "cache"
	}
	return "cache of " + n.Origin
}

// settingsOf lists the settings of a namespace that differ from the defaults.
func settingsOf(n admin.Namespace) []string {
	var lines []string
	add := func(set bool, text string) {
		if set {
			lines = append(lines, text)
		}
	}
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
	return lines
}

// keysText gives the number of keys, which a cache namespace knows only from its revisions.
func keysText(n admin.Namespace, u admin.Usage) string {
	if n.Origin != "" && u.Keys == 0 {
		return "not listed"
	}
	return humanize.Comma(int64(u.Keys))
}

// writesText says which writes of a namespace its origin lacks, and what the uploads have replaced.
func writesText(n admin.Namespace, u admin.Usage) string {
	var parts []string
	if n.PossibleLoss != "" {
		parts = append(parts, "may have lost writes")
	}
	if b := u.Backlog; b != nil && b.Changes > 0 {
		age := b.Age.Round(time.Second)
		parts = append(parts, fmt.Sprintf("to upload: %s, oldest: %v", backlogText(kvd.Backlog(*b)), age))
	}
	if b := u.Backlog; b != nil && b.Replaced > 0 {
		parts = append(parts, "replaced: "+plural(uint64(b.Replaced), "outside object"))
	}
	return strings.Join(parts, "; ")
}

// readsText gives the hit rate of a namespace that evicts. Where its bytes were found would say nothing about
// the gets that found none.
func readsText(n admin.Namespace, u admin.Usage) terminal.Multiline {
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
	return lines
}

func sourcesText(u admin.Usage) terminal.Multiline {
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
	return parts
}

func ttlText(d time.Duration) string {
	if d == 0 {
		return ""
	}
	return d.String()
}
