package cloud

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"os"
	"regexp"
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

	"github.com/kvd-io/kvd/internal/base/pki"
	"github.com/kvd-io/kvd/internal/base/storeenv"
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
	chain.load = func() (awsConfig, error) { return loadAWSConfig(options) }
	cfg, err := chain.get()
	if err != nil {
		return Settings{}, nil, fmt.Errorf("load the AWS configuration: %w", err)
	}
	return cfg.settings, chain, nil
}

// An awsConfig is the SDK's configuration, and what the driver takes from it.
type awsConfig struct {
	aws.Config
	settings Settings
}

func loadAWSConfig(options s3Options) (awsConfig, error) {
	profile, err := storeenv.Env(os.Getenv).AWSProfile(options.profile)
	if err != nil {
		return awsConfig{}, err
	}
	s, err := profileSettings(profile, options)
	if err != nil {
		return awsConfig{}, err
	}
	if err := checkProfileExists(profile); err != nil {
		return awsConfig{}, err
	}
	if err := checkFileSizes("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"); err != nil {
		return awsConfig{}, err
	}
	cfg, err := loadSDKConfig(profile, options, s)
	if err != nil {
		return awsConfig{}, err
	}
	resolved := s3.NewFromConfig(cfg).Options()
	if !plausibleRegion.MatchString(resolved.Region) {
		return awsConfig{}, errors.New("the region is not a name such as us-east-1; check AWS_REGION, " +
			"AWS_DEFAULT_REGION and the profile for quotes and white space")
	}
	s.S3.Region = resolved.Region
	s.S3.FIPS = resolved.EndpointOptions.UseFIPSEndpoint
	s.S3.DualStack = resolved.EndpointOptions.UseDualStackEndpoint
	s.S3.NoExpressSessions = aws.ToBool(resolved.DisableS3ExpressSessionAuth)
	s.S3.Checksums = resolved.RequestChecksumCalculation
	return awsConfig{cfg, s}, nil
}

// plausibleRegion allows for the names that other services than AWS use.
var plausibleRegion = regexp.MustCompile(`^[^\s"']+$`)

// profileSettings returns the settings that do not come from the SDK.
func profileSettings(profile storeenv.AWSProfile, options s3Options) (s Settings, err error) {
	if err := profile.CheckEndpoint(); err != nil && options.endpoint == "" {
		return s, err
	}
	s.Endpoint = cmp.Or(options.endpoint, profile.Endpoint)
	s.S3.AddressingStyle = profile.AddressingStyle
	if !slices.Contains([]string{"", "auto", pathStyle, virtualStyle}, profile.AddressingStyle) {
		return s, fmt.Errorf("addressing_style in %s must be auto, path or virtual", profile.ConfigFile)
	}
	if profile.CABundle == "" {
		return s, nil
	}
	s.OnlyCAs = true
	if s.CAs, err = pki.ReadPEM(storeenv.Env(os.Getenv).ExpandPath(profile.CABundle)); err != nil {
		return s, fmt.Errorf("read the CA bundle: %w", err)
	}
	if !x509.NewCertPool().AppendCertsFromPEM(s.CAs) {
		return s, fmt.Errorf("the CA bundle %s has no certificate; export it in the PEM format", profile.CABundle)
	}
	return s, nil
}

// checkProfileExists returns an error if a profile was chosen that the files lack. The SDK would ignore one
// that AWS_DEFAULT_PROFILE names.
func checkProfileExists(profile storeenv.AWSProfile) error {
	if profile.Name == "" {
		return nil
	}
	_, err := config.LoadSharedConfigProfile(context.Background(), profile.Name, func(o *config.LoadSharedConfigOptions) {
		o.ConfigFiles = sdkFiles(profile.ConfigFile)
		o.CredentialsFiles = sdkFiles(profile.CredentialsFile)
	})
	if missing, ok := errors.AsType[config.SharedConfigProfileNotExistError](err); ok {
		return fmt.Errorf("the profile %q is not in %s or %s; check its spelling", missing.Profile,
			cmp.Or(profile.ConfigFile, "AWS_CONFIG_FILE"), cmp.Or(profile.CredentialsFile, "AWS_SHARED_CREDENTIALS_FILE"))
	}
	return err
}

// sdkFiles returns the list that makes the SDK read only the file at path, or nothing if path is empty.
func sdkFiles(path string) []string { return []string{cmp.Or(path, os.DevNull)} }

// loadSDKConfig loads the SDK's configuration, with an instance metadata client that gives up early.
func loadSDKConfig(profile storeenv.AWSProfile, options s3Options, s Settings) (aws.Config, error) {
	settings := []func(*config.LoadOptions) error{
		config.WithLogger(logging.Nop{}),
		config.WithRegion(options.region),
		// As in boto3, a profile that is set in code overrides the environment's keys, but AWS_PROFILE does
		// not. The SDK must therefore read that variable itself.
		config.WithSharedConfigProfile(options.profile),
		config.WithSharedConfigFiles(sdkFiles(profile.ConfigFile)),
		config.WithSharedCredentialsFiles(sdkFiles(profile.CredentialsFile)),
	}
	load := func(more ...func(*config.LoadOptions) error) (aws.Config, error) {
		if s.OnlyCAs {
			more = append(more, config.WithCustomCABundle(bytes.NewReader(s.CAs)))
		}
		return config.LoadDefaultConfig(context.Background(), slices.Concat(settings, more)...)
	}
	// That client is itself configured by the environment and the profile, so they are loaded twice.
	cfg, err := load()
	if err != nil {
		return aws.Config{}, err
	}
	var hasMetadataEndpoint bool
	metadata := imds.NewFromConfig(cfg, func(o *imds.Options) {
		o.Retryer = metadataRetryer{retry.NewStandard()}
		hasMetadataEndpoint = o.Endpoint != ""
	})
	defaultRegion := "us-east-1"
	if cfg.Region == "" && s.Endpoint == "" && (hasMetadataEndpoint || isEC2()) {
		defaultRegion = cmp.Or(instanceRegion(metadata), defaultRegion)
	}
	useMetadata := config.WithEC2RoleCredentialOptions(func(o *ec2rolecreds.Options) { o.Client = metadata })
	return load(useMetadata, config.WithDefaultRegion(defaultRegion))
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

// An awsChain is the SDK's default chain of credential providers.
type awsChain struct{ reloadable[awsConfig] }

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
