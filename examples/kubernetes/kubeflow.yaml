# A runtime and a job for Kubeflow Trainer 2, which sets the PET_* variables of the nodes. Needs a ReadWriteMany claim named "runs"
# that user 1000 can write to. Kubeflow's own torch-distributed runtime has no /dev/shm, and counts evictions as failures.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: unbroken
  labels: {trainer.kubeflow.org/framework: torch}
spec:
  mlPolicy: {numNodes: 2, torch: {}}
  template:
    spec:
      network: {enableDNSHostnames: true, publishNotReadyAddresses: true}
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              completionMode: Indexed
              backoffLimit: 100
              podFailurePolicy:
                rules:
                  - action: Ignore  # replace an evicted or deleted pod without counting it
                    onPodConditions: [{type: DisruptionTarget, status: "True"}]
                  - action: Ignore
                    onExitCodes: {operator: In, values: [143]}
                  - action: FailJob  # wrong usage, no checkpoint, refused, gave up
                    onExitCodes: {operator: In, values: [2, 3, 4, 5]}
              template:
                metadata:
                  labels: {app: unbroken}
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 120  # above UNBROKEN_GRACE_S
                  securityContext: {runAsUser: 1000, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
                  affinity:  # one pod per machine, because verdicts and drains name the machine
                    podAntiAffinity:
                      requiredDuringSchedulingIgnoredDuringExecution:
                        - topologyKey: kubernetes.io/hostname
                          labelSelector: {matchLabels: {app: unbroken}}
                          matchLabelKeys: [jobset.sigs.k8s.io/jobset-name]
                  containers:
                    - name: node
                      image: my-training:v1-unbroken  # see the Dockerfile
                      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
                      env:
                        - {name: PET_RDZV_CONF, value: "on_signal=leave,join_timeout=1800"}
                        - name: UNBROKEN_JOB_ID  # makes a replaced pod a restart
                          valueFrom:
                            fieldRef:
                              fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
                        - {name: HOME, value: /tmp}  # unless the image has a home for user 1000
                        - {name: UNBROKEN_GRACE_S, value: "90"}
                        - {name: UNBROKEN_FAILURE_DOMAIN, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
                        - {name: UNBROKEN_HEALTH_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
                      envFrom:
                        - secretRef: {name: train, optional: true}  # credentials for buckets and trackers
                      volumeMounts:
                        - {name: runs, mountPath: /runs}
                        - {name: shm, mountPath: /dev/shm}
                        - {name: tmp, mountPath: /tmp}
                  volumes:
                    - name: runs
                      persistentVolumeClaim: {claimName: runs}
                    - name: shm  # for DataLoader workers and NCCL
                      emptyDir: {medium: Memory}
                    - name: tmp  # the agent's socket and log, also under a read-only root
                      emptyDir: {}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {name: unbroken, kind: TrainingRuntime}
  trainer:
    # A TrainJob's command replaces the runtime's, so each job names unbroken itself.
    command: [unbroken, run, --attach, /runs/train, --]
    args: [torchrun, train.py, --output_dir, /runs/output]  # your command, unchanged
    numNodes: 2
    numProcPerNode: 2
    resourcesPerNode:
      requests: {cpu: "8"}
      limits: {memory: 64Gi, nvidia.com/gpu: 2}  # the memory includes three snapshots and a peer's copies
---
# torch's ports are not authenticated, so admit only this job's pods.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: train
spec:
  podSelector:
    matchLabels: {jobset.sigs.k8s.io/jobset-name: train}
  ingress:
    - from:
        - podSelector:
            matchLabels: {jobset.sigs.k8s.io/jobset-name: train}
