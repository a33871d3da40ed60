"""Short-lived certificates from openssl, for the cluster itself and for users' TLS Secrets."""

import subprocess

NEW_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"


class Authority:
    """A new CA. Its files and those that it issues are NAME.crt and NAME.key in `directory`."""

    def __init__(self, directory):
        self.dir = directory
        self.certificate, self.key = self.create("ca", "/CN=Test CA")

    def create(self, name, subject, *options):
        certificate, key = self.dir / f"{name}.crt", self.dir / f"{name}.key"
        options = ["-subj", subject, "-out", certificate, "-keyout", key, *options]
        subprocess.run([*NEW_CERTIFICATE.split(), *options], check=True, capture_output=True)
        return certificate, key

    def issue(self, name, subject, *alternative_names):
        """Returns the paths of the certificate and its key."""
        options = ["-CA", self.certificate, "-CAkey", self.key]
        options += ["-addext", "basicConstraints=CA:FALSE"]
        if alternative_names:
            options += ["-addext", "subjectAltName=" + ",".join(alternative_names)]
        return self.create(name, subject, *options)
