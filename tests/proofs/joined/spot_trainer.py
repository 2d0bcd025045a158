"""A ``Trainer`` that overfits and stops early. It is slow beyond the step in the file that its argument names."""

import sys
import time
from pathlib import Path

import torch
import transformers

torch.set_num_threads(1)
torch.manual_seed(0)
x = torch.randn(480, 16)
rows = [{"x": a, "labels": b} for a, b in zip(x, x @ torch.randn(16, 4) / 4 + 0.7 * torch.randn(480, 4), strict=True)]


class Model(torch.nn.Sequential):
    def forward(self, x, labels):
        if self.training:
            with open("steps", "a") as file:
                print(trainer.state.global_step, file=file)
            time.sleep(0.25 * (trainer.state.global_step > int(Path(sys.argv[1]).read_text() or 0)))
        return {"loss": (super().forward(x) - labels).square().mean()}


arguments = transformers.TrainingArguments(
    "out",
    per_device_train_batch_size=4,
    per_device_eval_batch_size=400,
    gradient_accumulation_steps=4,
    max_steps=1000,
    learning_rate=0.005,
    adam_epsilon=1e-3,
    eval_strategy="steps",
    eval_steps=10,
    save_steps=10,
    save_total_limit=3,
    load_best_model_at_end=True,
    restore_callback_states_from_checkpoint=True,
    report_to=[],
    disable_tqdm=True,
    use_cpu=True,
)
model = Model(torch.nn.Linear(16, 64), torch.nn.GELU(), torch.nn.Linear(64, 4))
stopping = transformers.EarlyStoppingCallback(50)
trainer = transformers.Trainer(model, arguments, None, rows[:80], rows[80:], callbacks=[stopping])
trainer.train(transformers.trainer_utils.get_last_checkpoint("out"))
trainer.save_model()
trainer.save_state()
