"""Follows the guide to the Helm chart on a real Kubernetes, while a client writes through the Service."""

import json
import threading
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import control_plane
from sandbox import guide, retry, sh

ADMIN = "--tls --cacert /run/secrets/tls/ca.crt"
UPGRADE = "helm upgrade strandline server/deploy/chart --reuse-values --wait"


class Writer(threading.Thread):
    """Adds numbers to a set, and remembers which were acknowledged."""

    def __init__(self):
        super().__init__(daemon=True)
        password = sh("kubectl get secret strandline -o jsonpath='{.data.password}' | base64 -d")
        self.client = redis.Redis(
            "strandline.default.svc", password=password, ssl=True, ssl_ca_certs="certificates/authority.pem",
            socket_timeout=30, retry=Retry(NoBackoff(), 0),
        )
        self.acknowledged = []
        self.errors = []
        self.stopped = threading.Event()

    def run(self):
        while not self.stopped.wait(0.05):
            number = len(self.acknowledged)
            try:
                self.client.sadd("numbers", number)
                self.acknowledged.append(number)
            except redis.RedisError as error:
                self.errors.append(str(error))

    def verify(self, step, nodes):
        retry(f"kubectl exec strandline-0 -- strandline cluster status {ADMIN}", "All is well")
        assert len(status()["nodes"]) == nodes
        expected = set(self.acknowledged)
        lost = expected - set(map(int, self.client.smembers("numbers")))
        assert expected and not lost, f"{step}: lost {lost}"
        restarts = sh("kubectl get pods -o jsonpath='{..restartCount}'")
        assert set(restarts.split()) == {"0"}, f"{step}: a container has failed"
        print(f"kubernetes: {step}; {len(expected)} writes kept, {len(self.errors)} errors", *set(self.errors))
        self.errors.clear()


def status():
    return json.loads(sh(f"kubectl exec strandline-0 -- strandline cluster status --json {ADMIN}"))


def prepare():
    control_plane.start_all()
    sh("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    for number in range(8):
        control_plane.add_volume(f"data-{number}", "ReadWriteOnce")
    control_plane.add_volume("backups", "ReadWriteMany")
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    control_plane.create("PersistentVolumeClaim", "backups", claim)

    sh("helm lint --strict server/deploy/chart")
    placement = "nodeSelector.a=b,tolerations[0].operator=Exists,podAnnotations.a=b,imagePullSecrets[0].name=a"
    sh(f"""helm template other server/deploy/chart --set {placement},serviceAccountName=a,environmentSecret=a \
        --set storage.className=a | kubectl apply --dry-run=server --warnings-as-errors -f -""")


def check_disruption_budget():
    def evict(pod):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        return f"kubectl create --raw /api/v1/namespaces/default/pods/{pod}/eviction -f - <<<'{eviction}'"

    sh("kubectl cordon machine")
    retry(evict("strandline-1"))
    retry("kubectl get pod strandline-1", "Pending")
    assert "disruption budget" in sh(f"! {evict('strandline-2')} 2>&1")
    sh("kubectl uncordon machine && kubectl rollout status statefulset/strandline")


def check():
    prepare()
    secrets, values, install = guide("deploying.md", "Run on Kubernetes")
    grow, shrink = guide("deploying.md", "Change the number of nodes")
    [restore] = guide("deploying.md", "Restore a release")
    # All pods share one small machine.
    Path("values.yaml").write_text(values + 'topologyKey: ""\nresources: {requests: {cpu: 100m, memory: 256Mi}}\n')
    sh(secrets)
    sh(install.replace("-f values.yaml", "-f values.yaml --set replicas=1"))
    writer = Writer()
    writer.start()

    identify = "kubectl get pod strandline-0 -o jsonpath='{.metadata.uid}'"
    first = sh(identify)
    sh(grow)
    writer.verify("grew from one node to four", 4)
    assert sh(identify) == first, "growth has restarted a pod"

    [last] = [node["id"] for node in status()["nodes"] if node["address"].startswith("strandline-3.")]
    sh(shrink.replace(" ID ", f" {last} "))
    writer.verify("shrank to three", 3)

    sh(f"{UPGRADE} --set settings.retention-bytes-max=500000000 && kubectl rollout status statefulset/strandline")
    writer.verify("restarted each pod with a new setting", 3)
    assert writer.client.config_get("retention-bytes-max") == {"retention-bytes-max": "500000000"}

    check_disruption_budget()
    writer.verify("allowed one eviction and refused a second", 3)

    sh("kubectl delete pvc/data-strandline-0 pod/strandline-0")
    writer.verify("replaced the volume of the first pod", 3)

    writer.stopped.set()
    writer.join()
    sh(f"kubectl exec strandline-0 -- strandline backup create {ADMIN}")
    sh("helm uninstall strandline --wait && kubectl delete pvc data-strandline-{0,1,2}")
    sh(restore)
    writer.client.connection_pool.disconnect()
    writer.verify("restored the backup into a new release", 3)

    sh("helm upgrade strandline server/deploy/chart --reuse-values --set tls.secret=")
    retry("kubectl get pod strandline-2 -o jsonpath='{..args}'", "--port=6379")
    sh("kubectl delete pods -l app.kubernetes.io/instance=strandline && kubectl rollout status statefulset/strandline")
    retry("kubectl exec strandline-0 -- strandline cluster status", "All is well")
    print("kubernetes: turned TLS off")
