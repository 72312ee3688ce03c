"""Runs the pods of a rendered StatefulSet without a container runtime.

Each pod has its own user, mount and process namespaces, the chart's command, variables and
volumes, and the files that the Containerfile adds. Pods share the network, so each gets a
loopback address in place of the chart's `[::]` and `127.0.0.1`."""

import json
import os
import pathlib
import random
import re
import shutil
import subprocess

import requests
from packages import PACKAGING
from servers import program_of, start_process
from waiting import await_that

NAMESPACE = "api/v1/namespaces/prod"
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"


def pods_of(api, manifests, directory, secrets):
    """Creates the pods in the API server. `secrets` has the files of each secret, by its name."""
    named = {(each["kind"], each["metadata"]["name"]): each for each in manifests}
    (workload,) = [each for each in manifests if each["kind"] == "StatefulSet"]
    name, spec = workload["metadata"]["name"], workload["spec"]
    subnet = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
    ips = {f"{name}-{number}": f"{subnet}.{number + 1}" for number in range(spec["replicas"])}
    hosts = "".join(f"{ip} {pod}.{spec['serviceName']}\n" for pod, ip in ips.items())
    pods = [Pod(api, pod, ip, spec["template"], directory / pod) for pod, ip in ips.items()]
    for pod in pods:
        for volume in pod.spec["volumes"]:
            if "configMap" in volume:
                files = named["ConfigMap", volume["configMap"]["name"]]["data"]
                pod.write(volume["name"], {k: v.replace("[::]", pod.ip) for k, v in files.items()})
            elif "secret" in volume:
                pod.write(volume["name"], secrets[volume["secret"]["secretName"]])
        pod.write("etc", {"hosts": hosts})
        (pod.directory / "data" / "lost+found").mkdir(parents=True)
    return pods


class Pod:
    def __init__(self, api, name, ip, template, directory):
        self.api, self.name, self.ip, self.directory = api, name, ip, directory
        self.spec, self.process = template["spec"], None
        (self.container,) = self.spec["containers"]
        self.log = directory / "log"
        # A StatefulSet's controller would add the volume for each claim.
        spec = self.spec | {"volumes": [*self.spec["volumes"], {"name": "data", "emptyDir": {}}]}
        metadata = template["metadata"] | {"name": name}
        api.send("POST", f"{NAMESPACE}/pods", metadata=metadata, spec=spec)
        path = f"{NAMESPACE}/serviceaccounts/{self.spec['serviceAccountName']}/token"
        token = api.send("POST", path, spec={}).json()["status"]["token"]
        self.write("account", {"token": token, "namespace": "prod", "ca.crt": api.ca.read_text()})

    def write(self, volume, files):
        (self.directory / volume).mkdir(parents=True)
        for name, text in files.items():
            (self.directory / volume / name).write_text(text)

    def environment(self):
        fields = {"status.hostIP": self.ip, "status.podIP": self.ip}
        fields |= {"metadata.name": self.name, "metadata.namespace": "prod"}
        host, port = self.api.url.removeprefix("https://").split(":")
        variables = {"KUBERNETES_SERVICE_HOST": host, "KUBERNETES_SERVICE_PORT": port}
        image = (PACKAGING / "kubernetes/Containerfile").read_text()
        variables.update(pair.split("=") for pair in re.search(r"\nENV (.*)", image)[1].split())
        for entry in self.container["env"]:
            value = entry.get("value") or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
            value = re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], value)
            variables[entry["name"]] = value.replace("127.0.0.1", self.ip).replace("[::]", self.ip)
        return variables | {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}

    def start(self):
        user = self.spec["securityContext"]
        options = ["--unshare-user", "--unshare-pid", "--as-pid-1", "--die-with-parent"]
        options += ["--uid", str(user["runAsUser"]), "--gid", str(user["runAsGroup"])]
        options += ["--proc", "/proc", "--dev", "/dev", "--tmpfs", "/tmp", "--clearenv"]
        for path in ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/sys"):
            link = os.path.islink(path) and os.readlink(path)
            options += ["--symlink", link, path] if link else ["--ro-bind-try", path, path]
        options += ["--tmpfs", "/usr/local", "--symlink", "holdfast", "/usr/local/bin/bao"]
        entrypoint = PACKAGING / "kubernetes" / "docker-entrypoint.sh"
        for source, target in (
            (program_of("holdfast"), "/usr/local/bin/holdfast"),
            (entrypoint, "/usr/local/bin/docker-entrypoint.sh"),
            (shutil.which("busybox"), os.path.realpath("/bin/sh")),
            (self.directory / "etc/hosts", "/etc/hosts"),
            (self.directory / "account", ACCOUNT),
        ):
            options += ["--ro-bind", source, target]
        for mount in self.container["volumeMounts"]:
            (self.directory / mount["name"]).mkdir(exist_ok=True)
            options += ["--bind", self.directory / mount["name"], mount["mountPath"]]
        for name, value in self.environment().items():
            options += ["--setenv", name, value]
        with self.log.open("wb") as log:
            command = self.container["command"] + self.container["args"]
            self.process = start_process(["bwrap", *options, *command], log)
        await_that(f"{self.name} to start", lambda: "storage is open" in self.log.read_text())
        self.probe()

    def exec(self, *command):
        """As `kubectl exec`."""
        pid = self.process.pid
        init = pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text().strip()
        enter = [shutil.which("nsenter"), f"--target={init}", "--preserve-credentials"]
        enter += ["--user", "--mount", "--pid", "--root", "--wd"]
        options = {"env": self.environment(), "capture_output": True, "text": True, "timeout": 90}
        return subprocess.run([*enter, *command], stdin=subprocess.DEVNULL, check=False, **options)

    def cli(self, *arguments):
        """Runs `holdfast`, which must succeed."""
        done = self.exec("holdfast", *arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout) if "-format=json" in arguments else done.stdout

    def probe(self):
        """Runs the readiness probe, reports it to the API server and returns its exit code."""
        probe = self.container["readinessProbe"]
        if "exec" in probe:
            code = self.exec(*probe["exec"]["command"]).returncode
        else:
            url = "{scheme}://{ip}:{port}{path}".format(ip=self.ip, **probe["httpGet"])
            # A kubelet does not verify the certificate either.
            code = int(not requests.get(url, verify=False, timeout=30).ok)
        ready = {"type": "Ready", "status": str(code == 0)}
        status = {"phase": "Running", "podIP": self.ip, "conditions": [ready]}
        path = f"{NAMESPACE}/pods/{self.name}"

        def report():
            pod = self.api.send("GET", path).json()
            return self.api.send("PUT", f"{path}/status", **pod | {"status": status})

        # The server's label patches can conflict with this update.
        await_that("the status update", report)
        return code

    def stop(self):
        """Runs the preStop hook, which must end the server."""
        hook = self.exec(*self.container["lifecycle"]["preStop"]["exec"]["command"])
        assert not hook.stderr, hook.stderr
        assert self.process.wait(timeout=self.spec["terminationGracePeriodSeconds"]) == 0

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()
