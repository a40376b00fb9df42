name: Bug report
description: A job did not resume, gave another result, or failed because of unbroken.
body:
  - type: markdown
    attributes:
      value: Remove credentials from what you paste. For a vulnerability, follow SECURITY.md.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Say whether the job works without unbroken.
    validations:
      required: true
  - type: textarea
    id: command
    attributes:
      label: How is the job started?
      description: >-
        Give the command, its `UNBROKEN_*` settings, the framework and its version, the nodes and
        devices, and the kind of storage. A small script that shows the problem helps most.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `unbroken doctor DIR`
      render: text
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: The job's output
      description: >-
        Paste the first error, the launcher's last lines and `unbroken report DIR`. If a result
        differs, add the output of `unbroken check`.
      render: text
