package cloud

import (
	"encoding/binary"
	"encoding/pem"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/storeenv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// useHome makes an empty directory the home, and returns a function that writes a file there.
func useHome(t *testing.T) (write func(name, text string) (path string)) {
	isolate(t)
	home := t.TempDir()
	t.Setenv("HOME", home)
	return func(name, text string) string {
		path := filepath.Join(home, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
}

func setVariables(t *testing.T, pairs string) {
	for pair := range strings.SplitSeq(pairs, ",") {
		if name, value, ok := strings.Cut(pair, "="); ok {
			t.Setenv(name, value)
		}
	}
}

func inUTF16(text string) string {
	var encoded []byte
	for _, unit := range utf16.Encode([]rune("\uFEFF" + text)) {
		encoded = binary.LittleEndian.AppendUint16(encoded, unit)
	}
	return string(encoded)
}

const (
	minioEndpoint = "http://minio:9000"
	minioSetting  = "endpoint_url = " + minioEndpoint + "\n"
)

// awsSpellings are ways to name the endpoint minioEndpoint. Each either works, or fails with an error that has a text.
var awsSpellings = map[string]struct{ config, credentials, variables, refusal string }{
	"home in a variable":  {config: "[default]\n" + minioSetting, variables: "AWS_CONFIG_FILE=~/.aws/config"},
	"variable in a path":  {config: "[default]\n" + minioSetting, variables: "AWS_CONFIG_FILE=${HOME}/.aws/config"},
	"in the credentials":  {credentials: "[default]\n" + minioSetting},
	"upper-case key":      {config: "[default]\nENDPOINT_URL=" + minioEndpoint},
	"comments":            {config: "; caf\xe9\n[default] # mine\nendpoint_url = " + minioEndpoint + " # lab\n"},
	"quoted value":        {config: "[default]\nendpoint_url = \"" + minioEndpoint + "\"\n"},
	"Windows path before": {config: "[default]\ncli_pager = C:\\tools\\\n" + minioSetting},
	"other quoted name":   {config: "[profile 'my lab']\nregion = x\n[default]\n" + minioSetting},
	"no credentials file": {config: "[default]\n" + minioSetting, variables: "AWS_SHARED_CREDENTIALS_FILE=/dev/null"},
	"indented file": {
		config: "  [services x]\n  s3 =\n    " + minioSetting + "  [default]\n  services = x\n",
	},
	"indented after a nested setting": {
		config:  "[default]\n  s3 =\n    addressing_style = path\n  " + minioSetting,
		refusal: "line 4 of PATH",
	},
	"quoted name": {
		config:      "[profile \"lab\"]\n" + minioSetting,
		credentials: "[lab]\nregion = x\n",
		variables:   "AWS_PROFILE=lab",
		refusal:     `PATH has the section [profile "lab"]`,
	},
	"quoted services": {
		config:  "[default]\nservices = x\n[services 'x']\ns3 =\n  " + minioSetting,
		refusal: "PATH has the section",
	},
	"no-break spaces": {
		config:  "[default]\nservices = x\n[services x]\ns3 =\n\u00a0\u00a0" + minioSetting,
		refusal: "line 5 of PATH",
	},
	"two defaults": {
		config:  "[profile default]\nregion = x\n[default]\n" + minioSetting,
		refusal: "PATH has both",
	},
	"missing profile": {
		config:    "[profile lab]\n" + minioSetting,
		variables: "AWS_DEFAULT_PROFILE=lap",
		refusal:   `"lap" is not in PATH`,
	},
	"spaces in a name":       {config: "[ default ]\n" + minioSetting, refusal: "PATH has the section"},
	"byte-order mark":        {config: "\uFEFF[default]\n" + minioSetting, refusal: "PATH has a byte-order mark"},
	"marked credentials":     {credentials: "\uFEFF[default]\n", refusal: "credentials has a byte-order mark"},
	"UTF-16":                 {config: inUTF16("[default]\n" + minioSetting), refusal: "UTF-16"},
	"carriage returns":       {config: "[default]\rendpoint_url = " + minioEndpoint + "\r", refusal: "line 1 of PATH"},
	"rich text":              {config: "{\\rtf1\\ansi\n\\f0 [default]\\\n" + minioSetting + "}", refusal: "PATH"},
	"no section":             {config: minioSetting, refusal: "PATH has settings outside"},
	"upper-case default":     {config: "[DEFAULT]\n" + minioSetting + "[default]\n", refusal: "PATH has settings outside"},
	"no scheme in the file":  {config: "[default]\nendpoint_url = minio:9000\n", refusal: "endpoint_url in PATH must"},
	"no scheme":              {variables: "AWS_ENDPOINT_URL=minio:9000", refusal: "AWS_ENDPOINT_URL must"},
	"line ending in a URL":   {variables: "AWS_ENDPOINT_URL_S3=" + minioEndpoint + "\r", refusal: "URL_S3 must"},
	"line ending in a path":  {variables: "AWS_CONFIG_FILE=~/.aws/config\r", refusal: "AWS_CONFIG_FILE has"},
	"quotes around a region": {variables: `AWS_REGION="eu-west-1"`, refusal: "AWS_REGION"},
}

func TestAWSSpellings(t *testing.T) {
	for name, c := range awsSpellings {
		t.Run(name, func(t *testing.T) {
			write := useHome(t)
			config := write(".aws/config", c.config)
			write(".aws/credentials", c.credentials)
			setVariables(t, c.variables)
			a, err := Resolve("s3://bucket")
			if c.refusal != "" {
				require.ErrorContains(t, err, strings.Replace(c.refusal, "PATH", config, 1))
				return
			}
			require.NoError(t, err)
			require.Equal(t, minioEndpoint, a.Endpoint)
			require.Equal(t, minioEndpoint, storeenv.Env(os.Getenv).Endpoint("s3"), "as the client of a cluster sees it")
		})
	}
}

// However an editor saves the files, the result is the same as for clean files, or an error that names one.
func TestAWSFilesAsEditorsSaveThem(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	replace := func(old, replacement string) func(string) string {
		return func(text string) string { return strings.ReplaceAll(text, old, replacement) }
	}
	edits := []func(string) string{
		replace("\n", "\r\n"),
		replace("\n", "\r"),
		replace("\n", "\n\n"),
		replace("\n", " \n"),
		replace("\n", "\n  "),
		replace("\n", "\n# a comment\n"),
		replace("  ", "\t"),
		replace("  ", "\u00a0"),
		replace(" = ", "="),
		replace(" lab]", ` "lab"]`),
		func(text string) string { return "\uFEFF" + text },
		strings.TrimSpace,
		inUTF16,
	}
	save := func(text string) string {
		for range rng.IntN(3) {
			text = edits[rng.IntN(len(edits))](text)
		}
		return text
	}
	write := useHome(t)
	setVariables(t, "AWS_PROFILE=lab,AWS_CONFIG_FILE=~/c,AWS_SHARED_CREDENTIALS_FILE=~/k")
	accepted := 0
	for range 200 {
		config := save("[profile lab]\nservices = lab\ns3 =\n  addressing_style = virtual\nregion = eu-west-1\n" +
			"[services lab]\ns3 =\n  " + minioSetting)
		credentials := save("[lab]\naws_access_key_id = id\naws_secret_access_key = " + secret + "\n")
		files := fmt.Sprintf("%q and %q", config, credentials)
		dir := filepath.Dir(write("c", config))
		write("k", credentials)
		a, err := Resolve("s3://bucket")
		if err != nil {
			require.ErrorContains(t, err, dir, files)
			require.NotContains(t, err.Error(), secret, files)
			continue
		}
		accepted++
		keys, err := a.Credentials.Get(t.Context())
		require.NoError(t, err, files)
		require.Equal(t,
			[]string{minioEndpoint, "eu-west-1", virtualStyle, "id", secret},
			[]string{a.Endpoint, a.S3.Region, a.S3.AddressingStyle, keys.ID, keys.Secret}, files)
	}
	require.Greater(t, accepted, 30)
}

// As in boto3, only a profile that the URL names overrides the credentials in the environment.
func TestAWSProfileAndCredentialVariables(t *testing.T) {
	sts := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
			<AccessKeyId>of-role</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>
			<Expiration>2100-01-01T00:00:00Z</Expiration>
			</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>`)
	}))
	defer sts.Close()
	const (
		keys = ",AWS_ACCESS_KEY_ID=of-variable,AWS_SECRET_ACCESS_KEY=s"
		role = ",AWS_ROLE_ARN=arn:aws:iam::123456789012:role/job,AWS_WEB_IDENTITY_TOKEN_FILE=token"
	)
	for name, c := range map[string]struct{ query, variables, want string }{
		"profile without keys": {variables: "AWS_PROFILE=plain" + keys, want: "of-variable"},
		"profile with keys":    {variables: "AWS_PROFILE=lab" + keys, want: "of-variable"},
		"profile with MFA":     {variables: "AWS_PROFILE=admin" + keys, want: "of-variable"},
		"default profile":      {variables: "AWS_DEFAULT_PROFILE=plain" + keys, want: "of-variable"},
		"web identity":         {variables: "AWS_PROFILE=plain" + role, want: "of-role"},
		"only a profile":       {variables: "AWS_DEFAULT_PROFILE=lab", want: "of-profile"},
		"profile in the URL":   {query: "?profile=lab", variables: keys, want: "of-profile"},
	} {
		t.Run(name, func(t *testing.T) {
			write := useHome(t) // which also disables the instance metadata service
			t.Chdir(filepath.Dir(write("token", "identity")))
			write(".aws/config", "[profile plain]\nregion = eu-west-1\n[profile lab]\nregion = eu-west-1\n"+
				"[profile admin]\nregion = eu-west-1\nsource_profile = lab\nrole_arn = role\nmfa_serial = device\n")
			write(".aws/credentials", "[lab]\naws_access_key_id = of-profile\naws_secret_access_key = s\n")
			t.Setenv("AWS_ENDPOINT_URL_STS", sts.URL)
			setVariables(t, c.variables)
			a, err := Resolve("s3://bucket" + c.query)
			require.NoError(t, err)
			require.Equal(t, "eu-west-1", a.S3.Region)
			credentials, err := a.Credentials.Get(t.Context())
			require.NoError(t, err)
			require.Equal(t, c.want, credentials.ID)
		})
	}
}

func TestDamagedCABundleIsRefused(t *testing.T) {
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	block := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	write := useHome(t)
	t.Setenv("AWS_CA_BUNDLE", "~/bundle")
	write("bundle", block+block)
	_, err := Resolve("s3://bucket")
	require.NoError(t, err)

	path := write("bundle", block+block[:len(block)/2])
	_, err = Resolve("s3://bucket")
	require.ErrorContains(t, err, path+" has 2 PEM blocks")
}

func TestFilesOfProvidersHaveALimit(t *testing.T) {
	for variable, url := range map[string]string{
		"AWS_CONFIG_FILE":                "s3://bucket",
		"AWS_SHARED_CREDENTIALS_FILE":    "s3://bucket",
		"AWS_CA_BUNDLE":                  "s3://bucket",
		"AWS_WEB_IDENTITY_TOKEN_FILE":    "s3://bucket",
		"GOOGLE_APPLICATION_CREDENTIALS": "gs://bucket",
		"AZURE_CLIENT_CERTIFICATE_PATH":  "az://container?account_name=account",
		"HF_TOKEN_PATH":                  "hf://org/name",
	} {
		t.Run(variable, func(t *testing.T) {
			path := useHome(t)("large", "")
			require.NoError(t, os.Truncate(path, parse.MaxFileSize+1))
			t.Setenv(variable, path)
			_, err := Resolve(url)
			require.ErrorContains(t, err, path+" is larger than the limit")
		})
	}
}
