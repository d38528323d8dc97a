package cloud

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/ec2rolecreds"
	"github.com/aws/aws-sdk-go-v2/feature/ec2/imds"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go/logging"
	smithyhttp "github.com/aws/smithy-go/transport/http"
	"gopkg.in/ini.v1"
)

// s3Settings are the options of the SDK's client that its configuration determines.
type s3Settings struct {
	Region            string
	FIPS              aws.FIPSEndpointState
	DualStack         aws.DualStackEndpointState
	NoExpressSessions bool
	Checksums         aws.RequestChecksumCalculation
	AddressingStyle   string // empty or "auto" for the default
}

// partition identifies the group of regions within which a bucket's name is unique. It is empty for the
// commercial regions.
func (s s3Settings) partition() string {
	for _, prefix := range []string{"cn-", "eusc-", "eu-isoe-", "us-gov-", "us-iso-", "us-isob-", "us-isof-"} {
		if strings.HasPrefix(s.Region, prefix) {
			return prefix
		}
	}
	return ""
}

func resolveS3(query url.Values) (Settings, CredentialSource, error) {
	options, err := parseS3Options(query)
	if err != nil {
		return Settings{}, nil, err
	}
	chain := &awsChain{}
	chain.load = func() (aws.Config, error) { return loadAWSConfig(options) }
	cfg, err := chain.get()
	if err != nil {
		return Settings{}, nil, fmt.Errorf("load the AWS configuration: %w", err)
	}
	resolved := s3.NewFromConfig(cfg).Options()
	s := Settings{
		Endpoint: cmp.Or(options.endpoint, aws.ToString(resolved.BaseEndpoint)),
		S3: s3Settings{
			Region:            cmp.Or(resolved.Region, "us-east-1"),
			FIPS:              resolved.EndpointOptions.UseFIPSEndpoint,
			DualStack:         resolved.EndpointOptions.UseDualStackEndpoint,
			NoExpressSessions: aws.ToBool(resolved.DisableS3ExpressSessionAuth),
			Checksums:         resolved.RequestChecksumCalculation,
		},
	}
	if s.S3.AddressingStyle, err = addressingStyle(options.profile); err != nil {
		return Settings{}, nil, fmt.Errorf("load the AWS configuration: %w", err)
	}
	if bundle := caBundle(cfg); bundle != "" {
		s.OnlyCAs = true
		if s.CAs, err = os.ReadFile(bundle); err != nil {
			return Settings{}, nil, fmt.Errorf("load the AWS configuration: %w", err)
		}
	}
	return s, chain, nil
}

// loadAWSConfig loads the SDK's configuration, with an instance metadata client that gives up early.
func loadAWSConfig(options s3Options) (aws.Config, error) {
	settings := []func(*config.LoadOptions) error{
		config.WithLogger(logging.Nop{}),
		config.WithRegion(options.region),
		config.WithSharedConfigProfile(options.profile),
	}
	// That client is itself configured by the environment and the profile, so they are loaded twice.
	cfg, err := config.LoadDefaultConfig(context.Background(), settings...)
	if err != nil {
		return aws.Config{}, err
	}
	metadata := imds.NewFromConfig(cfg, func(o *imds.Options) { o.Retryer = metadataRetryer{retry.NewStandard()} })
	useMetadata := config.WithEC2RoleCredentialOptions(func(o *ec2rolecreds.Options) { o.Client = metadata })
	return config.LoadDefaultConfig(context.Background(), append(settings, useMetadata)...)
}

// A metadataRetryer repeats only requests that the instance metadata service has answered. That service
// is the last provider in the chain, and exists only on EC2. Elsewhere, the SDK's retries would outlast
// the caller's timeout, and missing credentials would look like a bucket that does not respond.
type metadataRetryer struct{ aws.RetryerV2 }

func (r metadataRetryer) IsErrorRetryable(err error) bool {
	_, unanswered := errors.AsType[*smithyhttp.RequestSendError](err)
	return !unanswered && r.RetryerV2.IsErrorRetryable(err)
}

// The addressing styles put the name of a bucket into the path or the host of a request.
const (
	pathStyle    = "path"
	virtualStyle = "virtual"
)

// addressingStyle returns the setting s3.addressing_style of a profile, or of the environment's if that
// is empty. boto3 and the AWS CLI have this setting, but the SDK for Go does not read it.
func addressingStyle(profile string) (string, error) {
	env, err := config.NewEnvConfig()
	if err != nil {
		return "", err
	}
	profile = cmp.Or(profile, env.SharedConfigProfile, config.DefaultSharedConfigProfile)
	path := cmp.Or(env.SharedConfigFile, config.DefaultSharedConfigFilename())
	text, _ := os.ReadFile(path) // the SDK also takes a file that it cannot open for empty
	file, err := ini.LoadSources(ini.LoadOptions{AllowNestedValues: true, SkipUnrecognizableLines: true}, text)
	if err != nil {
		return "", fmt.Errorf("%s is not an INI file; correct it", path) // the cause may quote a secret
	}
	settings := file.Section("profile " + profile).Key("s3").NestedValues()
	if len(settings) == 0 && profile == config.DefaultSharedConfigProfile {
		settings = file.Section(profile).Key("s3").NestedValues()
	}
	style := ""
	for _, setting := range settings {
		if name, value, _ := strings.Cut(setting, "="); strings.TrimSpace(name) == "addressing_style" {
			style = strings.TrimSpace(value)
		}
	}
	if !slices.Contains([]string{"", "auto", pathStyle, virtualStyle}, style) {
		return "", fmt.Errorf("addressing_style in %s must be auto, path or virtual", path)
	}
	return style, nil
}

// caBundle returns the file that AWS_CA_BUNDLE or the profile's ca_bundle names, or "".
func caBundle(cfg aws.Config) (path string) {
	for _, source := range cfg.ConfigSources {
		switch source := source.(type) {
		case config.EnvConfig:
			path = cmp.Or(path, source.CustomCABundle)
		case config.SharedConfig:
			path = cmp.Or(path, source.CustomCABundle)
		}
	}
	return path
}

// An awsChain is the SDK's default chain of credential providers.
type awsChain struct{ reloadable[aws.Config] }

func (c *awsChain) Get(ctx context.Context) (Credentials, error) {
	cfg, err := c.get()
	if err != nil || cfg.Credentials == nil {
		return Credentials{}, errNoAWSCredentials
	}
	keys, err := cfg.Credentials.Retrieve(ctx)
	credentials := Credentials{ID: keys.AccessKeyID, Secret: keys.SecretAccessKey, Token: keys.SessionToken}
	if keys.CanExpire {
		credentials.Expires = keys.Expires
	}
	return credentials, err
}
