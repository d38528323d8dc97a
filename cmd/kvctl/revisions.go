package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/frontend/revisionfile"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// addRevisionFlag adds --revision to a command that reads.
func addRevisionFlag(cmd *cobra.Command, revision *string) {
	cmd.Flags().Var((*revisionName)(revision), "revision",
		"read this revision, by ID, tag, or path or URL of a file (default: what the bucket has now)")
}

// revisionName is the value of --revision. It rejects an empty name, so that a script with an unset
// variable does not read other data.
type revisionName string

func (r *revisionName) String() string { return string(*r) }
func (r *revisionName) Type() string   { return "string" }

func (r *revisionName) Set(name string) error {
	if name == "" {
		return errors.New("expected a revision's ID, tag or file")
	}
	*r = revisionName(name)
	return nil
}

func (s *settings) revisionFiles() revisionfile.Store {
	return revisionfile.Store{Config: s.config(), Local: s.isLocal()}
}

// atRevision adapts f, which reads a key or prefix, so that it receives a view of the revision, if one is named.
func (s *settings) atRevision(
	revision, prefix string, consistency kvd.Consistency, f func(context.Context, *core.Client) error,
) func(context.Context, *core.Client) error {
	if revision == "" {
		return f
	}
	return func(ctx context.Context, c *core.Client) error {
		view, err := s.revisionFiles().At(ctx, c, revision,
			core.ForPrefix([]byte(prefix)), core.WithConsistency(consistency))
		if err != nil {
			return err
		}
		return f(ctx, view)
	}
}

func oneOrTwoArgs(first, second string) cobra.PositionalArgs {
	return func(_ *cobra.Command, args []string) error {
		if len(args) < 1 || len(args) > 2 {
			return usagef("wrong number of arguments (%d): expected %s [%s]", len(args), first, second)
		}
		return nil
	}
}

func age(t time.Time) string { return max(time.Since(t), 0).Round(time.Second).String() }

func prefixText(prefix string) string {
	if prefix == "" {
		return "(all)"
	}
	return printableKey([]byte(prefix))
}

func newRevisions(s *settings) *cobra.Command {
	var consistency, file, revision string
	cmd := &cobra.Command{
		Use:   "revisions [URL]",
		Short: "List the revisions of a dataset, or save one as a file",
		Long: `A revision is an immutable listing of one URL. If a dataset, snapshot, warm-up
or tag names no revision, kvd lists the bucket, and adds a revision if anything
has changed.

Tagged revisions are kept. Other revisions are kept for 30 days after their last
use, unless they take too much space.

With --save, write a revision to a file instead of listing the revisions. The
file's path or URL works in place of a tag, on any host or cluster. A path must
then contain a slash, as in ./data.rev. A file that already holds a different
revision is not replaced, because a job may need that file to resume.`,
		Example: `  kvctl revisions s3://bucket/imagenet
  kvctl revisions s3://bucket/imagenet --save s3://bucket/runs/42/data.rev`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("save") {
				return s.saveRevision(cmd, revision, file)
			}
			if revision != "" {
				return usagef("--revision needs --save")
			}
			l, err := parseConsistency(consistency)
			if err != nil {
				return err
			}
			return s.withClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				revisions, err := c.Revisions(ctx, core.WithConsistency(l))
				if err != nil {
					return err
				}
				return s.printRevisions(cmd, revisions)
			})
		},
	}
	addConsistencyFlag(cmd, &consistency)
	cmd.Flags().StringVar(&file, "save", "", "write the revision to this `path` or URL")
	addRevisionFlag(cmd, &revision)
	return cmd
}

func (s *settings) saveRevision(cmd *cobra.Command, revision, file string) error {
	if file == "" {
		return usagef("--save needs a path or URL")
	}
	if !revisionfile.Is(file) {
		file = "./" + file // so that the output has a name that --revision accepts
	}
	ctx, cancel := s.waitContext(cmd)
	defer cancel()
	return s.withStreamingClient(ctx, func(ctx context.Context, c *core.Client) error {
		view, err := s.revisionFiles().At(ctx, c, revision)
		if err != nil {
			return err
		}
		listing, err := view.Listing(ctx, view.RevisionPrefix())
		if err != nil {
			return err
		}
		if err := s.revisionFiles().Save(ctx, c, listing, file); err != nil {
			return err
		}
		result := map[string]any{"revision": listing.Revision(), "objects": listing.Len(), "file": file}
		return s.printResult(cmd, result, "saved revision %s, with %s, as %s",
			listing.Revision(), plural(uint64(listing.Len()), "object"), file)
	})
}

func (s *settings) printRevisions(cmd *cobra.Command, revisions []kvd.RevisionInfo) error {
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), append([]kvd.RevisionInfo{}, revisions...))
	}
	t := s.textOut(cmd).Table(terminal.Word("REVISION"), terminal.Number("AGE"), terminal.Number("OBJECTS"),
		terminal.Number("SIZE"), terminal.Text("PREFIX"), terminal.Text("TAGS"))
	for _, r := range revisions {
		t.Append(r.ID, age(r.Created), humanize.Comma(r.Objects), sizeText(r.Bytes), prefixText(r.Prefix),
			terminal.Multiline(r.Tags))
	}
	return t.Flush()
}

func newTag(s *settings) *cobra.Command {
	var remove bool
	cmd := &cobra.Command{
		Use:   "tag [URL] NAME [REVISION]",
		Short: "Name a revision of a dataset",
		Long: `Give a name to a revision, and keep the revision until the name is deleted. By
default, the revision is a new listing of the URL. Everyone who may read the
URL, or a part of it, can use the tag for what they may read. Requires write
permission.

In a bucket with versioning, a tagged revision stays readable after its objects
are replaced or deleted. The output says whether your bucket keeps old versions.

A tag fixes keys and bytes, but not content types or metadata. For example, a
read at the tag may return a content type that was set after the tag was
created.`,
		Example: `  kvctl tag s3://bucket/imagenet run-42
  kvctl tag s3://bucket/imagenet --delete run-42`,
		Args: oneOrTwoArgs("NAME", "REVISION"),
		RunE: func(cmd *cobra.Command, args []string) error {
			name := args[0]
			if remove && len(args) > 1 {
				return usagef("unexpected argument %q", args[1])
			}
			return s.withStreamingClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				if remove {
					if err := c.DeleteTag(ctx, name); err != nil {
						return err
					}
					return s.printResult(cmd, map[string]any{"tag": name, "deleted": true}, "deleted tag %s", name)
				}
				view, err := s.revisionFiles().At(ctx, c, optionalArg(args, 1))
				if err != nil {
					return err
				}
				id, err := view.Tag(ctx, name, view.Revision())
				if errors.Is(err, kvd.ErrAlreadyExists) {
					return fmt.Errorf("%w; choose another name, or run %s tag --delete %s", err, cliflags.Kvctl(s.namespace), name)
				}
				if err != nil {
					return err
				}
				warnAmbiguousTag(ctx, cmd, c, name)
				versioning, err := c.Versioning(ctx)
				if err != nil { // the tag exists all the same
					versioning.Doubt = err.Error()
				}
				return s.printTag(cmd, name, id, versioning)
			})
		},
	}
	cmd.Flags().BoolVar(&remove, "delete", false, "delete the tag")
	return cmd
}

// warnAmbiguousTag warns of each tag that makes the client's new one ambiguous.
func warnAmbiguousTag(ctx context.Context, cmd *cobra.Command, c *core.Client, name string) {
	for _, warning := range c.AmbiguityWarnings(ctx, name) {
		terminal.Fprintln(cmd.ErrOrStderr(), "warning:", warning)
	}
}

func (s *settings) printTag(cmd *cobra.Command, name, id string, versioning core.Versioning) error {
	result := map[string]any{"tag": name, "revision": id, "versioning": versioning}
	text := terminal.Multiline{fmt.Sprintf("tagged revision %s as %s", id, name)}
	if versioning.Enabled {
		text = append(text,
			"the bucket keeps old versions, so from now on the tag keeps its bytes until the bucket expires them",
			"bytes that the bucket has already dropped stay lost")
	}
	err := s.printResult(cmd, result, "%s", text)
	if warning := versioning.Warning(); warning != "" {
		terminal.Fprintln(cmd.ErrOrStderr(), "warning:", warning)
	}
	return err
}

func newDiff(s *settings) *cobra.Command {
	var prefix string
	cmd := &cobra.Command{
		Use:   "diff [URL] FROM [TO]",
		Short: "Show the objects that differ between two revisions",
		Long: `Print each object that was added, changed or removed between two revisions. Name
each revision by its ID, tag or file. By default, TO is a new listing of the
bucket. With -o json, print one object per line.`,
		Example: `  kvctl diff s3://bucket/imagenet run-42
  kvctl diff s3://bucket/imagenet run-41 run-42 --prefix train/`,
		Args: oneOrTwoArgs("FROM", "TO"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return s.withStreamingClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				for change, err := range s.revisionFiles().Diff(ctx, c, args[0], optionalArg(args, 1), []byte(prefix)) {
					if err != nil {
						return err
					}
					if err := s.printChange(cmd, change); err != nil {
						return err
					}
				}
				return nil
			})
		},
	}
	cmd.Flags().StringVar(&prefix, "prefix", "", "compare only the keys with this prefix")
	return cmd
}

func (s *settings) printChange(cmd *cobra.Command, change kvd.Change) error {
	kind := "changed"
	if change.Old == nil {
		kind = "added"
	} else if change.New == nil {
		kind = "removed"
	}
	if s.output == "json" {
		return terminal.NewJSONEncoder(cmd.OutOrStdout()).Encode(map[string]string{"change": kind, "key": string(change.Key)})
	}
	_, err := terminal.Fprintf(cmd.OutOrStdout(), "%-8s %s\n", kind, printableKey(change.Key))
	return err
}

func newJobs(s *settings) *cobra.Command {
	var cancel string
	cmd := &cobra.Command{
		Use:   "jobs [URL]",
		Short: "Show or cancel the listings and warm-ups of a dataset",
		Long: `Show the listings and warm-ups of a dataset. These jobs run on the nodes, and
continue if the command that started them is interrupted. Canceling a job
requires write permission.`,
		Example: `  kvctl jobs s3://bucket/imagenet
  kvctl jobs s3://bucket/imagenet --cancel 5f3a9c0d12e47b61`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				if cmd.Flags().Changed("cancel") {
					if err := c.CancelJob(ctx, cancel); err != nil {
						return err
					}
				}
				jobs, err := c.Jobs(ctx)
				if err != nil {
					return err
				}
				return s.printJobs(cmd, jobs)
			})
		},
	}
	cmd.Flags().StringVar(&cancel, "cancel", "", "first stop the job with this `ID`")
	return cmd
}

func (s *settings) printJobs(cmd *cobra.Command, jobs []kvd.Job) error {
	type jobJSON struct {
		kvd.Job
		Error string `json:"error,omitempty"`
	}
	rows := []jobJSON{}
	out := s.textOut(cmd)
	t := out.Table(terminal.Word("JOB"), terminal.Word("KIND"), terminal.Text("PREFIX"), terminal.Number("NODE").Wide(),
		terminal.Number("AGE"), terminal.Number("OBJECTS"), terminal.Number("SIZE"), terminal.Word("STATE"))
	for _, j := range jobs {
		row := jobJSON{Job: j}
		state := "done"
		if j.Err != nil {
			row.Error = j.Err.Error()
			state = "failed"
		} else if j.Finished.IsZero() {
			state = "running"
		}
		rows = append(rows, row)
		t.Append(j.ID, j.Kind, prefixText(j.Prefix), j.Node, age(j.Started), humanize.Comma(j.Objects),
			sizeText(j.Bytes), state)
	}
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), rows)
	}
	err := t.Flush()
	for _, row := range rows {
		if row.Error != "" {
			terminal.Fprintf(out, "job %s: %s\n", row.ID, row.Error)
		}
	}
	return err
}
