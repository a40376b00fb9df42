# Two training pods. Needs the JobSet controller, and a ReadWriteMany claim named "runs" that user 1000 can write to.
# There is no failurePolicy: it would restart all pods and discard their memory snapshots. The Job replaces single pods instead.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train
spec:
  network: {enableDNSHostnames: true, publishNotReadyAddresses: true, subdomain: train}
  replicatedJobs:
    - name: node
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          completions: 2
          parallelism: 2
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
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120  # above UNBROKEN_GRACE_S
              securityContext: {runAsUser: 1000, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
              affinity:  # one pod per machine, because verdicts and drains name the machine
                podAntiAffinity:
                  requiredDuringSchedulingIgnoredDuringExecution:
                    - topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {jobset.sigs.k8s.io/jobset-name: train}}
              containers:
                - name: train
                  image: my-training:v1-unbroken  # see the Dockerfile
                  command: [unbroken, run, --attach, /runs/train, --]
                  args: [torchrun, train.py, --output_dir, /runs/output]  # your command, unchanged
                  securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
                  env:
                    - {name: PET_NNODES, value: "2"}
                    - {name: PET_NPROC_PER_NODE, value: "2"}
                    - {name: PET_MASTER_ADDR, value: train-node-0-0.train}
                    - name: PET_NODE_RANK
                      valueFrom:
                        fieldRef:
                          fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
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
                  resources:
                    requests: {cpu: "8"}
                    limits: {memory: 64Gi, nvidia.com/gpu: 2}  # the memory includes three snapshots and a peer's copies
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
