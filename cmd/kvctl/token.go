package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newToken(s *settings) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "token",
		Short: "Create, list and revoke tokens",
		Long: `A token grants permissions on namespaces. Nodes that were started with --auth
tokens require a token on every request. The cluster stores only a hash of each
token, so a lost token cannot be recovered.`,
		Args: cliflags.UnknownCommand,
		RunE: cliflags.RequireCommand,
	}
	cmd.AddCommand(newTokenCreate(s), newTokenLs(s), newTokenRevoke(s), newTokenGenerate(s))
	return cmd
}

func newTokenCreate(s *settings) *cobra.Command {
	var (
		grants        []string
		expires, file string
	)
	cmd := &cobra.Command{
		Use:   "create NAME --grant URL:PERMISSION,...",
		Short: "Create a token",
		Long: `Create a token and print it. The token cannot be displayed again.

The permissions are read, write and admin. Write allows tagging and evicting. On
a URL, write also allows writing to the bucket under that URL. Admin includes
read and write, and allows kvctl namespace rotate-keys.

A grant applies to everything under a URL, or to a namespace that you name. A
grant on * applies to all named namespaces. A token with the grant *:admin is an
operator token, and has full access.` + boundaryHelp,
		Example: `  kvctl token create trainer --grant s3://bucket/imagenet:read \
    --grant s3://bucket/runs:read,write --expires 30d
  kvctl token create loader --grant imagenet:read,write --grant scratch:admin \
    --file loader.token
  kvctl token create alice --grant '*:admin'`,
		Args: exactArgs("NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			spec := admin.TokenSpec{Name: args[0]}
			for _, g := range grants {
				grant, err := parseGrant(g)
				if err != nil {
					return err
				}
				spec.Grants = append(spec.Grants, grant)
			}
			if len(spec.Grants) == 0 {
				return usagef("at least one --grant URL:PERMISSION,... is required")
			}
			var err error
			if spec.TTL, err = parseLifetime(expires); err != nil {
				return err
			}
			return s.createToken(cmd, spec, file)
		},
	}
	cmd.Flags().StringArrayVar(&grants, "grant", nil,
		"permissions to grant, as URL:PERMISSION,... or NAMESPACE:PERMISSION,... (repeatable)")
	cmd.Flags().StringVar(&expires, "expires", "", "token lifetime, such as 12h or 30d (default: unlimited)")
	cmd.Flags().StringVar(&file, "file", "", "write the token to this new file (mode 0600) instead of standard output")
	return cmd
}

// createToken creates a token and prints or saves it. It opens the output file first, because the
// token cannot be retrieved again if saving it fails.
//
// A token that the state in the bucket lacks is valid, so it is printed or saved although the command fails.
func (s *settings) createToken(cmd *cobra.Command, spec admin.TokenSpec, file string) (err error) {
	write := func(text string) error {
		_, err := io.WriteString(cmd.OutOrStdout(), text+"\n")
		return err
	}
	if file != "" {
		f, ferr := newSecretFile(file)
		if ferr != nil {
			return ferr
		}
		defer func() {
			if err = errors.Join(err, f.Close()); err != nil && !errors.Is(err, kvd.ErrNotSaved) {
				_ = os.Remove(file)
			}
		}()
		write = func(text string) error { return writeSecret(f, text) }
	}
	return s.withWaitingAdmin(cmd, func(ctx context.Context, a *admin.Client) error {
		text, token, createErr := a.CreateToken(ctx, spec)
		if createErr != nil && !errors.Is(createErr, kvd.ErrNotSaved) {
			return createErr
		}
		if file != "" || s.output != "json" {
			if err := write(text); err != nil {
				return fmt.Errorf("created token %s but failed to write it: %w; revoke it and create another", token.ID, err)
			}
		}
		if s.output == "json" {
			row := tokenRow(token)
			if file == "" {
				row.Token = text
			}
			return errors.Join(createErr, printJSON(cmd.OutOrStdout(), row))
		}
		_, err := terminal.Fprintf(cmd.ErrOrStderr(), "created token %s (ID %s); it will not be shown again\n",
			token.Name, token.ID)
		return errors.Join(createErr, err)
	})
}

// writeSecret writes a token to a new file durably, because no other copy of the token exists.
func writeSecret(f *os.File, token string) error {
	if _, err := f.WriteString(token + "\n"); err != nil {
		return err
	}
	if err := f.Sync(); err != nil {
		return err
	}
	return syncDir(filepath.Dir(f.Name()))
}

// newSecretFile creates a file that only its owner can read. It fails if the file exists.
func newSecretFile(file string) (*os.File, error) {
	f, err := os.OpenFile(file, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	switch {
	case errors.Is(err, fs.ErrExist):
		return nil, usagef("--file %s already exists", file)
	case err != nil:
		return nil, usagef("%w", err)
	}
	return f, nil
}

// parseGrant parses SCOPE:PERMISSION,... The scope can be a URL, which may contain colons itself.
func parseGrant(s string) (admin.Grant, error) {
	bad := func(why string) (admin.Grant, error) {
		return admin.Grant{}, usagef("grant %s: %s; expected URL:PERMISSION,... or NAMESPACE:PERMISSION,... "+
			"with read, write or admin", parse.Quote(withoutQuery(s)), why)
	}
	i := strings.LastIndexByte(s, ':')
	if i <= 0 || strings.Contains(s[i:], "/") {
		return bad("missing namespace or permission")
	}
	scope, rights := s[:i], s[i+1:]
	if strings.Contains(scope, "/") && strings.HasSuffix(scope, "*") {
		return admin.Grant{}, usagef("grant %s: kvd has no wildcards, and a URL covers its whole directory; remove the *",
			parse.Quote(withoutQuery(s)))
	}
	if strings.Contains(scope, "/") {
		var err error
		if scope, err = objecturl.ParseDir(scope); err != nil {
			return admin.Grant{}, usagef("grant: %w", err)
		}
	}
	g := admin.Grant{Namespace: scope}
	for _, r := range strings.Split(rights, ",") {
		switch strings.TrimSpace(r) {
		case "read":
			g.Read = true
		case "write":
			g.Write = true
		case "admin":
			g.Admin = true
		default:
			return bad("unknown permission " + parse.Quote(r))
		}
	}
	return g, nil
}

// parseLifetime parses --expires. The empty text is no limit, and gives 0.
func parseLifetime(text string) (time.Duration, error) {
	if text == "" {
		return 0, nil
	}
	d, err := parse.Duration(text)
	if err != nil || d < time.Millisecond {
		return 0, usagef("--expires %q: expected a duration such as 90m, 12h or 30d", text)
	}
	return d, nil
}

type tokenJSON struct {
	ID      string   `json:"id"`
	Name    string   `json:"name"`
	Created string   `json:"created,omitempty"`
	Expires string   `json:"expires,omitempty"`
	Grants  []string `json:"grants"`
	Token   string   `json:"token,omitempty"`
}

func tokenRow(t admin.Token) tokenJSON {
	row := tokenJSON{ID: t.ID, Name: t.Name}
	if !t.Created.IsZero() {
		row.Created = t.Created.Format(time.RFC3339)
	}
	if !t.Expires.IsZero() {
		row.Expires = t.Expires.Format(time.RFC3339)
	}
	for _, g := range t.Grants {
		var rights []string
		for _, r := range []struct {
			has  bool
			word string
		}{{g.Read, "read"}, {g.Write, "write"}, {g.Admin, "admin"}} {
			if r.has {
				rights = append(rights, r.word)
			}
		}
		row.Grants = append(row.Grants, g.Namespace+":"+strings.Join(rights, ","))
	}
	return row
}

func newTokenLs(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:        "ls",
		SuggestFor: []string{"list"},
		Short:      "List tokens",
		Example:    `  kvctl token ls -o json`,
		Args:       exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				all, err := a.Tokens(ctx)
				if err != nil {
					return err
				}
				return s.printTokens(cmd, all)
			})
		},
	}
}

func (s *settings) printTokens(cmd *cobra.Command, all []admin.Token) error {
	rows := []tokenJSON{}
	for _, t := range all {
		rows = append(rows, tokenRow(t))
	}
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), rows)
	}
	t := s.textOut(cmd).Table(terminal.Word("ID"), terminal.Text("NAME"), terminal.Text("GRANTS"),
		terminal.Word("CREATED").Wide(), terminal.Text("EXPIRES"))
	for _, r := range rows {
		expires := r.Expires
		if s.output != "wide" {
			expires, _, _ = strings.Cut(expires, "T") // the date alone leaves room for the grants
		}
		t.Append(r.ID, r.Name, terminal.Multiline(r.Grants), r.Created, cmp.Or(expires, "never"))
	}
	return t.Flush()
}

func newTokenRevoke(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:        "revoke ID",
		SuggestFor: []string{"del", "delete", "rm"},
		Short:      "Revoke a token and close its sessions",
		Long: `Permanently revoke a token. Each node closes the token's sessions, connections
and streams when the node applies the change. A node that is cut off from the
cluster closes them after it reconnects.`,
		Args: exactArgs("ID"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				if err := a.RevokeToken(ctx, args[0]); err != nil {
					return err
				}
				return s.printResult(cmd, map[string]string{"revoked": args[0]}, "revoked token %s", args[0])
			})
		},
	}
}

func newTokenGenerate(s *settings) *cobra.Command {
	var file string
	cmd := &cobra.Command{
		Use:   "generate",
		Short: "Generate a root token",
		Long: `Generate a root token without contacting a cluster. Pass the token's file to
every node with --auth-root-token-file.`,
		Example: `  kvctl token generate --file root.token`,
		Args:    exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			token := admin.NewRootToken()
			if file == "" && s.output == "json" {
				return printJSON(cmd.OutOrStdout(), map[string]string{"token": token})
			}
			if file == "" {
				_, err := io.WriteString(cmd.OutOrStdout(), token+"\n")
				return err
			}
			f, err := newSecretFile(file)
			if err != nil {
				return err
			}
			err = writeSecret(f, token)
			if err := errors.Join(err, f.Close()); err != nil {
				return errors.Join(err, os.Remove(file))
			}
			if s.output == "json" {
				return printJSON(cmd.OutOrStdout(), map[string]string{"file": file})
			}
			return nil
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "write the token to this new file (mode 0600) instead of standard output")
	return cmd
}
