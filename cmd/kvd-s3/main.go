// Command kvd-s3 serves a cluster's namespaces as S3 buckets. See docs/using/s3.md.
package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/cmd/kvd-s3/internal/s3gateway"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func main() {
	if err := newRoot().Execute(); err != nil {
		fmt.Fprintln(terminal.NewWriter(os.Stderr), "kvd-s3:", terminal.Message(err))
		os.Exit(1)
	}
}

func newRoot() *cobra.Command {
	var s settings
	root := &cobra.Command{
		Use:   "kvd-s3",
		Short: "Serve a cluster's namespaces as S3 buckets",
		Long: `Serve a cluster's namespaces as S3 buckets, and print the environment variables
that point S3 clients at these buckets.

The bucket NAMESPACE--at-REVISION is one revision of a cache namespace. For
example, imagenet--at-run-42 is the namespace imagenet at the tag run-42.

If kvd-s3 is given a token, it accepts only the S3 credentials that derive from
that token.`,
		Example:           "  kvd-s3 --endpoints node1:7400 --token-file job.token",
		CompletionOptions: cobra.CompletionOptions{HiddenDefaultCmd: true},
		RunE:              func(cmd *cobra.Command, _ []string) error { return s.serve(cmd.Context(), cmd.OutOrStdout()) },
	}
	cliflags.Configure(root, cliflags.PrintVersion)
	s.addFlags(root.Flags())
	root.AddCommand(newCredentials())
	cliflags.UseParsers(root)
	return root
}

func newCredentials() *cobra.Command {
	cfg := core.Config{Config: kvd.Config{Token: os.Getenv("KVD_TOKEN")}}
	var gatewayKeyFile string
	cmd := &cobra.Command{
		Use:   "credentials",
		Short: "Print the S3 credentials for a token",
		Long: `Print the S3 credentials for a token, without contacting the cluster. The
credentials have the token's rights, and stop working when the token is revoked.

With --gateway-key-file, the credentials are valid at every kvd-s3 that has the
same key. Otherwise they are valid at every kvd-s3 that has the same token.`,
		Example: "  kvd-s3 credentials --token-file team.token --gateway-key-file gateway.key",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			keyring, err := loadKeyring(cfg, gatewayKeyFile)
			if err != nil {
				return err
			}
			if keyring.Random() {
				return errors.New("a service account has no fixed credentials; use those that its kvd-s3 prints, " +
					"or a token from kvctl token create")
			}
			credentials, ok := keyring.Credentials()
			if !ok || keyring.Open() {
				return errors.New("no token; pass --token-file or set KVD_TOKEN")
			}
			_, err = fmt.Fprintln(cmd.OutOrStdout(), "export", credentialVariables(credentials))
			return err
		},
	}
	cliflags.EnvStringVar(cmd.Flags(), &cfg.TokenFile, "token-file", "KVD_TOKEN_FILE",
		"file containing the token (KVD_TOKEN_FILE; or set KVD_TOKEN)")
	cmd.Flags().StringVar(&gatewayKeyFile, "gateway-key-file", "", "file containing the key of a shared gateway")
	return cmd
}

func credentialVariables(c s3gateway.Credentials) string {
	return "AWS_ACCESS_KEY_ID=" + c.AccessKey + " AWS_SECRET_ACCESS_KEY=" + c.SecretKey
}

// loadKeyring returns the keyring for the token in cfg and the key in a file, if they are set.
func loadKeyring(cfg core.Config, gatewayKeyFile string) (*s3gateway.Keyring, error) {
	token, err := readSecret(cfg.TokenFile, parse.ReadText)
	if err != nil {
		return nil, fmt.Errorf("read token: %w", err)
	}
	key, err := readSecret(gatewayKeyFile, parse.ReadFile) // which may be binary
	if err != nil {
		return nil, fmt.Errorf("read gateway key: %w", err)
	}
	return s3gateway.NewKeyring(cmp.Or(token, strings.TrimSpace(cfg.Token)), key)
}

// readSecret returns the contents of a file, or "" if path is empty. An empty file is an error,
// because it would otherwise turn authentication off.
func readSecret(path string, read func(string) ([]byte, error)) (string, error) {
	if path == "" {
		return "", nil
	}
	data, err := read(path)
	if err != nil {
		return "", err
	}
	secret := strings.TrimSpace(string(data))
	if secret == "" {
		return "", fmt.Errorf("%s is empty", path)
	}
	return secret, nil
}
